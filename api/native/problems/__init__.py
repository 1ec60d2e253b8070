"""The problems that `GET /v1/problems` reports: of queues, stuck work, push targets and backups."""
