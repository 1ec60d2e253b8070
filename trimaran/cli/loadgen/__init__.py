"""Load generators for `trimaran bench`."""
