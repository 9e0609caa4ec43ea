"""The progress of a migration, which is committed in the target database together with the work."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, Final

from holdfast.migrate.session import MigrationSession
from holdfast.migrate.types import SCHEMA, MigrationRefusedError

_TABLE: Final = f"{SCHEMA}.progress"


class ProgressTable:
    """JSON values by key. `get`, `put` and `delete` belong in the work of `MigrationSession.transaction`."""

    def __init__(self, session: MigrationSession) -> None:
        self._session = session

    async def exists(self) -> bool:
        """Raise `MigrationRefusedError` if a role with fewer privileges could have written the stored statements."""
        return await self._session.transaction(self._check_owner, exclusive=False)

    async def _check_owner(self) -> bool:
        rows = await self._session.fetch(
            "SELECT pg_get_userbyid(nspowner), pg_has_role(nspowner, current_user, 'USAGE') FROM pg_namespace "
            "WHERE nspname = %s",
            [SCHEMA],
        )
        if rows and not rows[0][1]:
            raise MigrationRefusedError(
                f"cannot use the schema {SCHEMA}: it belongs to the role {rows[0][0]}. Run the command as that role"
            )
        return bool(rows)

    async def create(self) -> None:
        """Create the schema in the current transaction, unless it exists."""
        await self._session.execute(f"CREATE SCHEMA IF NOT EXISTS {SCHEMA}")
        await self._check_owner()  # another role may have created it during the planning
        await self._session.execute(f"CREATE TABLE IF NOT EXISTS {_TABLE} (key text PRIMARY KEY, value jsonb NOT NULL)")

    async def drop(self) -> None:
        await self._session.transaction(lambda: self._session.execute(f"DROP SCHEMA IF EXISTS {SCHEMA} CASCADE"))

    async def get(self, key: str) -> Any:
        """Return the value of ``key`` or None, and lock the key until the transaction ends.

        The lock waits for a transaction of a lost connection or a killed command, which may still commit.
        """
        ((value,),) = await self._session.fetch(
            f"INSERT INTO {_TABLE} AS p VALUES (%s, 'null') ON CONFLICT (key) DO UPDATE SET value = p.value "
            "RETURNING value",
            [key],
        )
        return value

    async def put(self, key: str, value: Any) -> None:
        await self._session.execute(
            f"INSERT INTO {_TABLE} VALUES (%s, %s::jsonb) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            [key, json.dumps(value)],
        )

    async def delete(self, key: str) -> None:
        await self._session.execute(f"DELETE FROM {_TABLE} WHERE key = %s", [key])

    async def delete_below(self, *keys: str) -> None:
        """Delete ``keys``, and the keys that consist of one of them, a period and a suffix."""
        await self._session.execute(f"DELETE FROM {_TABLE} WHERE split_part(key, '.', 1) = ANY (%s)", [list(keys)])

    async def read(self, key: str) -> Any:
        """Return the value of ``key`` or None, in a transaction of its own."""
        return await self._session.transaction(lambda: self.get(key), exclusive=False, commit=False)

    async def read_all(self) -> dict[str, Any]:
        rows = await self._session.read(f"SELECT key, value FROM {_TABLE} WHERE value <> 'null'")
        return {row[0]: row[1] for row in rows}

    async def once(self, key: str, work: Callable[[], Awaitable[Any]], *, exclusive: bool = True) -> Any:
        """Commit ``work`` exactly once, and return its JSON result (True for None), also to later calls."""

        async def run() -> Any:
            if (value := await self.get(key)) is None:
                result = await work()
                await self.put(key, value := True if result is None else result)
            return value

        return await self._session.transaction(run, exclusive=exclusive)
