"""Limits on time and memory, checked with pytest on a quiet machine: `make bench NAME=checks`."""
