"""The connection proxy: a stable PostgreSQL endpoint whose client connections survive a change of primary.

The top-level modules run the process, and accept and authenticate clients. See docs/internals/proxy.md.
"""
