"""A host whose files are real, and whose programs and temporary servers answer from a script."""

import contextlib
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from holdfast.core.config.settings import ApiSettings, DcsSettings, NodeIdentity, NodeSettings, PostgresSettings
from holdfast.features.upgrade import node
from holdfast.postgres import instance
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import ProgramResult
from tests.support.postgres.files import write_tree
from tests.support.postgres.scripted import Rows

OLD = Installation(Path("/old"), (15, 0), "setting")
NEW = Installation(Path("/new"), (17, 0), "setting")


class ScriptedHost:
    """Programs succeed unless they are in ``results``. A statement gets the first answer whose key it contains."""

    def __init__(self, root: Path) -> None:
        write_tree(root, {"secret": "password", "data/": "", "data.holdfast/": ""})
        self.data_dir = root / "data"
        self.settings = NodeSettings(
            node=NodeIdentity(name="n1", state_dir=root),
            postgres=PostgresSettings(
                data_dir=self.data_dir,
                socket_dir=Path("/"),
                port=5432,
                superuser_password_file=root / "secret",
                replication_password_file=root / "secret",
            ),
            api=ApiSettings(port=1, token_file=root / "secret"),
            dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
        )
        self.results: dict[str, ProgramResult] = {}
        self.commands: dict[str, Sequence[str]] = {}
        self.answers: dict[str, Rows | Exception] = {}
        self.statements: list[str] = []
        session = mock.MagicMock(execute=self._execute, close=mock.AsyncMock())
        session.__aenter__.return_value = session
        session.pgconn.encrypt_password.return_value = b"hash"
        self.server = mock.AsyncMock(spawn=mock.Mock(), build_dsn=lambda *_: "", read_log=lambda: "")
        self.server.connect.return_value = session

    async def fetch(self, query: str, *_: object) -> Rows:
        self.statements.append(query)
        answer = next((answer for part, answer in self.answers.items() if part in query), [])
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def _execute(self, query: str | bytes, *_: object) -> Any:
        rows = await self.fetch(query if isinstance(query, str) else query.decode())
        first = next(iter(rows), None)
        return mock.Mock(fetchall=mock.AsyncMock(return_value=rows), fetchone=mock.AsyncMock(return_value=first))

    async def run(self, command: Sequence[str], *_: object, **__: object) -> ProgramResult:
        name = Path(command[0]).name
        self.commands[name] = command
        return self.results.get(name, ProgramResult(0, "", ""))

    @contextlib.asynccontextmanager
    async def open_server(self, *_: object) -> AsyncIterator[mock.AsyncMock]:
        yield self.server


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedHost:
    scripted = ScriptedHost(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr("psutil.disk_partitions", lambda **_: [])
    monkeypatch.setattr(instance, "resolve_os_user", lambda _: None)
    monkeypatch.setattr(node, "kill_programs_in", lambda _: None)
    monkeypatch.setattr(node, "open_isolated_server", scripted.open_server)
    monkeypatch.setattr(node, "run_executable", scripted.run)
    monkeypatch.setattr(node, "run_program", lambda _, command, *__, **___: scripted.run(command))
    return scripted
