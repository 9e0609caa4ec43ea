"""Errors of ``pg_xact_status``."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import psycopg
import pytest

from holdfast.accounting.queries import read_transaction_status
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.outcome import XactStatus


def fail_with(cause: Exception) -> Any:
    error = PostgresError()
    error.__cause__ = cause
    return SimpleNamespace(node="n1", get_session=lambda name: SimpleNamespace(fetch=AsyncMock(side_effect=error)))


@pytest.mark.parametrize("sqlstate", ["58P01", "XX001"])
async def test_damaged_commit_log_makes_the_status_unreadable(sqlstate: str) -> None:
    assert await read_transaction_status(fail_with(psycopg.errors.lookup(sqlstate)()), 700) is XactStatus.UNREADABLE


@pytest.mark.parametrize("cause", [psycopg.errors.AdminShutdown(), psycopg.OperationalError(), TimeoutError()])
async def test_other_error_says_nothing_about_the_status(cause: Exception) -> None:
    with pytest.raises(PostgresError):
        await read_transaction_status(fail_with(cause), 700)
