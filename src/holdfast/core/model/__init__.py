"""Data types shared by several packages. This package uses no I/O, clock or randomness."""
