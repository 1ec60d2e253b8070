from tests.api.conftest import always_read, node

__all__ = ["always_read", "node"]
