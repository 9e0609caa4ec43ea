"""The implementation of ``packaging/build``."""
