"""Commands that prepare the files of a new cluster: configuration, certificates and the seal key."""
