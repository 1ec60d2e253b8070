"""The routes that list consumers: those of the cluster, and those of one queue."""
