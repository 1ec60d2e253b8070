"""Code that the client library and the server both use. It imports neither of them."""
