"""HTTP push: endpoints, the addresses that may be called, signed requests, and the routes that manage targets."""
