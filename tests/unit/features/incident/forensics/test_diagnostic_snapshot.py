"""The time limit, the choice of sessions and the redaction of a diagnostic snapshot."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import psutil
import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.incident.capture import diagnostic_snapshot
from holdfast.system.priority import AGENT_UNIT
from tests.support.agent.context import SIMULATED_TIME, fake, returning
from tests.support.simulated_time import in_simulated_time

SECRET = "password=hunter2"
BUSY = [{"datname": name, "state": "active"} for name in [*"dcccbbbbaaaaa", *[None] * 9]]
ROWS = [{"query": SECRET, "setting": SECRET}, *BUSY, *[{"datname": "idle", "state": "idle"}] * 9]


def open_session(name: str, duration_s: float) -> Any:
    async def fetch(query: str, deadline_ms: float) -> list[tuple[str]]:
        await asyncio.sleep(min(duration_s, deadline_ms / 1000))
        if duration_s > deadline_ms / 1000:
            raise PostgresError(name)
        return [(json.dumps([name, *ROWS]),)]

    return fake(fetch=fetch, close=returning(lambda: None))


def make_process(pid: int, parent: int) -> Any:
    info = dict.fromkeys(("name", "status", "username", "num_threads", "create_time"), 0) | {"pid": pid, "ppid": parent}
    usage = {"cpu_times": fake(user=1, system=2), "memory_info": fake(rss=3) if parent else None}
    return fake(info=info | usage, cmdline=lambda: ["postgres", SECRET])


@pytest.fixture(autouse=True)
def host(monkeypatch: pytest.MonkeyPatch) -> None:
    files = {"/proc/self/cgroup": f"1:cpu:/\n0::/{AGENT_UNIT}/agent", f"/sys/fs/cgroup/{AGENT_UNIT}/cpu.max": "max"}
    monkeypatch.setattr(diagnostic_snapshot, "time", SIMULATED_TIME)
    monkeypatch.setattr(diagnostic_snapshot, "_read_text", lambda path: files.get(str(path)))
    monkeypatch.setattr(diagnostic_snapshot, "new_admin_session", lambda instance, name: open_session(name, 1))
    monkeypatch.setattr(
        psutil, "process_iter", lambda names: [make_process(7, 1), make_process(8, 7), make_process(9, 0)]
    )


async def take(new_s: float, existing_s: float, *, secrets: bool = False, kernel_log: bool = False) -> Any:
    def call(purpose: str, read: Any, deadline_ms: int) -> object:
        assert deadline_ms == 1500
        return read()

    await asyncio.sleep(2)
    instance = fake(
        node="n1",
        running=True,
        postmaster_pid=7,
        layout=fake(data_dir=Path("/nonexistent")),
        disk=fake(call=returning(call)),
        new_session=lambda: open_session("new", new_s),
        get_session=lambda name: open_session("existing", existing_s),
    )
    return await diagnostic_snapshot.take_diagnostic_snapshot(instance, "why", kernel_log=kernel_log, secrets=secrets)


@pytest.mark.parametrize(
    ("new_s", "existing_s", "views", "tables", "duration_ms"),
    [
        (0, 9, "new " * 11, "a error skipped", 1500),
        (9, 0, "existing " * 11, "", 450),
        (9, 9, "error " + "skipped " * 10, "", 1500),
        (0.375, 0.25, "existing new new error " + "skipped " * 7, "skipped skipped skipped", 1500),
    ],
)
@in_simulated_time
async def test_views_are_read_in_the_session_that_works_until_the_timeout(
    new_s: float, existing_s: float, views: str, tables: str, duration_ms: int
) -> None:
    snapshot = await take(new_s, existing_s)
    by_database = snapshot["server"].pop("tables")
    assert [next(iter(result)) for result in snapshot["server"].values()] == views.split()
    assert [next(iter(result)) for result in by_database.values()] == tables.split()
    assert "".join(by_database) == ("abc" if tables else "")
    assert (snapshot["format"], snapshot["at_ms"], snapshot["duration_ms"]) == (1, 2000, duration_ms)


@pytest.mark.parametrize("secrets", [False, True])
@in_simulated_time
async def test_only_the_servers_commands_are_listed_and_secrets_only_on_request(secrets: bool) -> None:
    snapshot = await take(9, 0, secrets=secrets)
    assert [text == SECRET for text in snapshot["server"]["settings"][1].values()] == [secrets] * 2
    processes = snapshot["processes"]
    assert [("title" in p, p.get("resident_bytes"), len(p)) for p in processes] == [(True, 3, 12)] * 2 + [
        (False, None, 6)
    ]
    assert SECRET not in json.dumps(processes)
    assert snapshot["kernel"]["cgroup"] == {"group": f"0::/{AGENT_UNIT}/agent", "cpu.max": "max"}
    assert (list(snapshot["control"]), "kernel_log" in snapshot) == (["error"], False)


@in_simulated_time
async def test_kernel_log_has_the_newest_records_despite_overwritten_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    records = [b"1\n", BrokenPipeError(), b"2\n", b"3\n", b"4\n", b"5\n", BlockingIOError()]

    def read(descriptor: int, size: int) -> object:
        if isinstance(record := records.pop(0), OSError):
            raise record
        return record

    system = fake(**{**vars(os), "open": lambda path, flags: 0, "read": read, "close": lambda descriptor: None})
    monkeypatch.setattr(diagnostic_snapshot, "os", system)
    monkeypatch.setattr(diagnostic_snapshot, "_MAX_KERNEL_LOG_BYTES", 4)
    assert (await take(9, 0, kernel_log=True))["kernel_log"] == ["4", "5"]
