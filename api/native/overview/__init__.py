"""Cluster-wide views: problems, stuck work, the queue table, rate history, search and the audit log."""
