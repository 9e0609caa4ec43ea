"""Creation and lookup of the virtual environment and the server programs for ./holdfast.

This package uses only the standard library and Python 3.6 syntax, so that an old interpreter can report a clear error.
To keep startup fast, only ``environment`` is imported unconditionally.
"""
