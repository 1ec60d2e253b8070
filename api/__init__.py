"""The gateway: its HTTP server, access control, and the protocols that it translates into the cluster's operations."""
