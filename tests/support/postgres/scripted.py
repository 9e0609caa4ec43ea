"""A real `Server` on real files, whose postmaster does not exist and whose sessions answer from a script."""

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.postgres import instance as instance_module
from holdfast.postgres.config import BARRIER
from holdfast.postgres.installation import Installation
from holdfast.postgres.server import Server
from holdfast.postgres.session import ProbeRole
from tests.support.postgres.files import IN_PRODUCTION, SEGMENT_BYTES, Tree, name_segment, pack_control, write_tree

Rows = list[tuple[Any, ...]]
Answer = Rows | BaseException | Callable[..., Rows]
"""A function receives the statement's parameters."""
POLL = "pg_stat_get_wal_senders()\n          JOIN"
"""A part of the HA loop's status query."""

_PRIMARY_STATUS: dict[str, Any] = {
    "is_standby": False,
    "startup_wait": None,
    "walreceivers": None,
    "receiver_status": None,
    "has_received": None,
    "flush_lsn": "0/100100",
    "flush_segment": name_segment(1, 1),
    "replay_lsn": None,
    "receive_lsn": None,
    "names": BARRIER,
    "conninfo": "",
    "segment_bytes": SEGMENT_BYTES,
    "loaded_at": "1",
    "walsenders": None,
    "is_paused": False,
    "is_blocked": False,
    "slot": "",
    "releasers": None,
    "clients": None,
    "next_xid": 700,
    "receive_age_ms": None,
    "sees_statistics": True,
}
_STANDBY_STATUS = _PRIMARY_STATUS | {
    "is_standby": True,
    "startup_wait": "RecoveryRetrieveRetryInterval",
    "replay_lsn": "0/100100",
    **dict.fromkeys(("flush_lsn", "flush_segment", "next_xid")),
}


def primary_status(**changes: object) -> Rows:
    """Return the result of `POLL` for a primary on timeline 1 that has the barrier."""
    assert changes.keys() <= _PRIMARY_STATUS.keys()
    return [tuple((_PRIMARY_STATUS | changes).values())]


def standby_status(**changes: object) -> Rows:
    """Return the result of `POLL` for a standby that has no upstream, and has replayed all of its WAL."""
    return primary_status(**(_STANDBY_STATUS | changes))


class ScriptedServer(Server):
    """Node n1. A statement gets the answer of the last key of ``answers`` that it contains, or else no rows.

    Calls that would run on a thread run at once, so a test can use simulated time.
    """

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        async def call_at_once(function: Callable[..., object], *arguments: object, **options: object) -> object:
            return function(*arguments, **options)

        monkeypatch.setattr(asyncio, "to_thread", call_at_once)
        monkeypatch.setattr(instance_module, "resolve_os_user", lambda name: None)
        monkeypatch.setattr(instance_module, "SuperuserSession", lambda *arguments: self._open(arguments[5]))
        self.answers: dict[str, Answer] = {}
        self.statements: list[tuple[str, tuple[Any, ...]]] = []
        self.probe_role = ProbeRole()
        self.database = ""
        """The database of the session that has sent the last statement."""
        data: Tree = {"PG_VERSION": "17", "global/pg_control": pack_control(IN_PRODUCTION), "pg_tblspc/": ""}
        write_tree(directory / "data", {**data, f"pg_wal/{name_segment(1, 1)}": "", "pg_wal/archive_status/": ""})
        write_tree(directory, {"secret": "password", "data.holdfast/log/": ""})
        settings = PostgresSettings(
            data_dir=directory / "data",
            socket_dir=Path("/"),
            port=5432,
            superuser_password_file=directory / "secret",
            replication_password_file=directory / "secret",
        )
        super().__init__(settings, "n1", Installation(Path("/nowhere"), (17, 0), "setting"), Timeouts(), directory)
        self.instance.disk.call = lambda purpose, function, deadline_ms: call_at_once(function)  # type: ignore[method-assign,assignment,return-value]
        self.instance.postmaster = self.postmaster = Mock(pid=os.getpid(), exited=self.instance.exited)
        self.instance.exited.clear()
        self.instance.is_config_applied = True

    def _open(self, database: str) -> SimpleNamespace:
        async def fetch(query: str, parameters: Sequence[Any] = (), **options: object) -> Rows:
            self.database = database
            self.statements.append((query, tuple(parameters)))
            answer = next((answer for part, answer in reversed(self.answers.items()) if part in query), [])
            if isinstance(answer, BaseException):
                raise answer
            return answer(*parameters) if callable(answer) else answer

        async def close() -> None:
            """Do nothing."""

        return SimpleNamespace(fetch=fetch, close=close, aclose=close, backend_pid=None, probe_role=self.probe_role)

    def take(self, part: str) -> list[tuple[Any, ...]]:
        """Return the parameters of each statement that contains ``part``, and forget these statements."""
        taken = [parameters for query, parameters in self.statements if part in query]
        self.statements = [statement for statement in self.statements if part not in statement[0]]
        return taken
