"""Runs the last two releases' own tests against the working tree. See docs/internals/testing.md."""
