"""Conclusions from the cluster's status, which the command line and the console share."""
