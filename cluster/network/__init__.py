"""Connections between nodes: the wire protocol, TLS, and admission checks."""
