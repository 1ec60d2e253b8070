"""Commands that prepare a cluster's files: configuration, certificates, the seal key and storage keys."""
