"""Connections for the statements of drills and tests, in which the superuser creates and reads users' objects."""

from typing import Any

import psycopg

from holdfast.postgres import session


async def connect(*arguments: Any, **keywords: Any) -> session.Connection:
    """Call `holdfast.postgres.session.connect`, and remove the check of a superuser's statements."""
    return remove_check(await session.connect(*arguments, **keywords))


def remove_check(connection: session.Connection) -> session.Connection:
    """Let a superuser's connection run any statement, and return it."""
    connection.cursor_factory = psycopg.AsyncCursor
    return connection
