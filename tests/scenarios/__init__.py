"""Fault scenarios that every client must pass, in any language. driver.py describes how they control a client."""
