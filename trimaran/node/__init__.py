"""Node assembly: configuration, certificates, and starting a node's processes."""
