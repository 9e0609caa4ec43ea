"""The statements of a superuser's session that must use an object outside ``pg_catalog``.

An import contract lists the modules that have any, and docs/internals/superuser.md says what protects each.
"""

from holdfast.core.sql.schemas import EXEMPTION


def exempt(statements: str) -> str:
    """Return a text that a superuser's session runs without its check."""
    return EXEMPTION + statements
