from tests.api.declared_types import declared_types

__all__ = ["declared_types"]
