"""The cost of ordinary uses, each relative to a plain case: `make bench NAME=uses`."""
