"""OIDC: the configured issuers, the verification of their tokens, and the exchange of a token for a temporary key."""
