"""The public surface of a source tree, as data that can be compared with that of another."""
