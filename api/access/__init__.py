"""Authentication and authorization: access keys, signatures, rights and rate limits."""
