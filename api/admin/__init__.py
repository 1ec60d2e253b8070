"""Routes for operators: health checks, metrics and upgrades."""
