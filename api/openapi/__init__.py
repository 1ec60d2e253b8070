"""The `Route` type, and the OpenAPI description that is generated from the native API's routes, types and examples."""
