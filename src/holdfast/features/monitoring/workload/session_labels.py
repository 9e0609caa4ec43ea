"""Descriptions of sessions for the event log, with the constants removed from their statements."""

from holdfast.core.sql.fingerprint import fingerprint


def normalize_statement(statement: str) -> str:
    return fingerprint(statement.encode(errors="replace")).text


def describe_session(user: str, database: str, application_name: str, statement: str) -> str:
    client = f"{user} in {database} ({application_name or 'no application_name'})" if user else "unknown client"
    return f"{client}: {normalize_statement(statement)}"
