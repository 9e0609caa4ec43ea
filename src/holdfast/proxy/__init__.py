"""The connection proxy: a stable PostgreSQL endpoint whose client connections survive a change of primary.

The top-level modules run the process, accept and authenticate clients, and implement online restart. See
docs/internals/proxy.md.
"""
