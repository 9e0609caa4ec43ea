"""The drill ``online-migration``."""
