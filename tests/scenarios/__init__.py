"""Fault scenarios that every client must pass, in any language. docs/use/writing-a-client.md describes the driver."""
