"""Transaction functions whose annotations name types that are imported only for a type checker."""

from typing import TYPE_CHECKING

from psycopg_pool import ConnectionPool

from holdfast_client import Database
from holdfast_client.transactions import Invocation

if TYPE_CHECKING:
    from psycopg import Connection


def ship(connection: Connection, order: int, note: str) -> None:
    pass


def test_annotations_are_not_evaluated() -> None:
    Database(ConnectionPool(open=False)).transaction(ignore=["note"])(ship)
    assert Invocation(ship, (7, "fragile"), {}, ["note"]).arguments["order"] == 7
