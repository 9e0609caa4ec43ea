"""How the journal names somebody's session: whose it is, and its statement without the values."""

from __future__ import annotations

from holdfast.sql.fingerprint import fingerprint


def normalize_statement(statement: str) -> str:
    """A statement without its values."""
    return fingerprint(statement.encode(errors="replace")).text


def describe_session(user: str, database: str, application_name: str, statement: str) -> str:
    """One of several; without a user nobody knows who it was."""
    client = f"{user} in {database} ({application_name or 'no application_name'})" if user else "one"
    return f"{client}: {normalize_statement(statement)}"
