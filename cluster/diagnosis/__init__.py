"""Derives the status, the problems and a node's readiness from the replicas' reports. Nothing here does I/O."""
