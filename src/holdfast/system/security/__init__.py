"""TLS contexts, API tokens and the private certificate authority."""
