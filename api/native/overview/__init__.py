"""Cluster-wide views: problems, stuck work, the queue table, rate history, browsing, search and the audit log."""
