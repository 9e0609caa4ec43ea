"""The backends whose wait for synchronous replication was cancelled, according to a log that anyone can write to."""

import asyncio
import os
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.postgres import cancelled_commit_waits
from holdfast.postgres.cancelled_commit_waits import CommitWaitMonitor
from holdfast.postgres.config import RuntimeConfig
from tests.support.postgres.files import name_segment
from tests.support.postgres.scripted import ScriptedServer

QUORUM = "ANY 1 (n2_0000000a)"
CANCELLED = "12:00 [77] app@app WARNING:  canceling wait for synchronous replication due to user request\n"
RENAMED = '12:00 [1] LOG:  parameter "synchronous_standby_names" changed to "{}"\n'


@pytest.fixture(autouse=True)
def primary(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CommitWaitMonitor, "_wait_for_collector", lambda monitor: True)
    server.instance.runtime = RuntimeConfig(QUORUM)
    append(server, "")


def append(server: ScriptedServer, text: str, name: str = "a.log") -> None:
    with (server.instance.layout.log_dir / name).open("a") as file:
        file.write(text)


async def sample(server: ScriptedServer, confirmed: int = 90, **changes: Any) -> tuple[set[int] | None, bool]:
    """Return the interrupted backends, and whether the quorum may have been bypassed. The flush LSN is 100."""
    row = {"is_logged": True, "prefix": "%m [%p] ", "directory": str(server.instance.layout.log_dir), "impostor": False}
    row |= {"file": name_segment(1, 1), "flush_lsn": 100, "standbys": {"n2_0000000a": confirmed}, "names": QUORUM}
    server.answers["log_min_messages"] = [tuple((row | changes).values())]
    progress = await server.commit_waits.sample()
    return None if progress.interrupted_pids is None else set(progress.interrupted_pids), progress.is_quorum_bypassed


async def test_backend_is_interrupted_until_the_quorum_has_the_wal_of_that_time(server: ScriptedServer) -> None:
    append(server, "first line\n" + CANCELLED[:-1])
    assert await sample(server) == (set(), False)
    append(server, "\n")
    await server.commit_waits.follow_log()
    assert await sample(server) == ({77}, False)
    assert await sample(server, 99, flush_lsn=200) == ({77}, False)
    assert await sample(server, 100, flush_lsn=200) == (set(), False)


@pytest.mark.parametrize(
    ("text", "changes", "expected"),
    [
        (CANCELLED, {}, ({77}, False)),
        (CANCELLED, {"prefix": "%t %p"}, ({12, 0, 77}, False)),
        (f"\t{CANCELLED}", {}, (set(), False)),
        (f"12:00 [5] ERROR:  {CANCELLED}", {}, (set(), False)),
        (f"12:00 [5] ERROR:  other\n{CANCELLED}", {}, ({77}, False)),
        ("", {"is_logged": False}, (None, False)),
        ("", {"prefix": "%m "}, (None, False)),
        ("", {"directory": "log"}, (None, False)),
        ("", {"impostor": True}, (set(), True)),
        ("", {"names": "*"}, (set(), True)),
        ("", {"names": "ANY 1 (n3_0000000b)"}, (set(), False)),
        (RENAMED.format(""), {}, (set(), True)),
        (RENAMED.format(QUORUM) + "next line\n", {}, (set(), False)),
    ],
)
async def test_sample_follows_the_log_and_the_settings(
    server: ScriptedServer, text: str, changes: dict[str, Any], expected: tuple[set[int] | None, bool]
) -> None:
    append(server, text)
    assert await sample(server, **changes) == expected


async def test_bypass_covers_the_wal_up_to_the_first_sample_without_it(server: ScriptedServer) -> None:
    await sample(server, impostor=True)
    assert [(await sample(server, lsn, flush_lsn=lsn + 50))[1] for lsn in (100, 149, 150)] == [True, True, False]


@pytest.mark.parametrize(
    ("names", "changes", "is_bypassed"),
    [(QUORUM, [""], False), (QUORUM, ["", ""], True), (QUORUM, ["*"], True), ("", [""], True)],
)
async def test_agent_may_empty_the_names_as_often_as_it_has_announced(
    server: ScriptedServer, names: str, changes: list[str], is_bypassed: bool
) -> None:
    server.instance.runtime = RuntimeConfig(names)
    server.commit_waits.expect_empty_names()
    server.instance.runtime = RuntimeConfig(QUORUM)
    append(server, "".join(map(RENAMED.format, changes)))
    assert (await sample(server))[1] is is_bypassed


@pytest.mark.parametrize(("counts", "is_bypassed"), [([3], False), ([4], True), ([2, 1], False), ([2, 2], True)])
async def test_flood_of_entries_counts_as_a_bypass(
    server: ScriptedServer, counts: list[int], is_bypassed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancelled_commit_waits, "_MAX_ENTRIES", 3)
    for count in counts:
        append(server, CANCELLED * count)
        await server.commit_waits.follow_log()
    assert await sample(server) == ({77}, is_bypassed)


@pytest.mark.parametrize(("excess", "is_first", "is_bypassed"), [(0, False, False), (1, False, True), (1, True, False)])
async def test_newest_files_are_read_within_a_limit_and_a_skipped_part_counts_as_a_bypass(
    server: ScriptedServer, excess: int, is_first: bool, is_bypassed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancelled_commit_waits, "_BACKLOG_BYTES", 3 * len(CANCELLED))
    if not is_first:
        append(server, "x" * 99 + "\n")
        await sample(server)
    append(server, "\n" * (2 * len(CANCELLED) + excess))
    os.utime(server.instance.layout.log_dir / "a.log", (1, 1))
    append(server, CANCELLED, "b.log")
    assert await sample(server) == ({77}, is_bypassed)


async def test_truncated_file_is_read_from_its_beginning(server: ScriptedServer) -> None:
    append(server, "\n" * 200)
    await sample(server)
    (server.instance.layout.log_dir / "a.log").write_text(CANCELLED)
    assert await sample(server) == ({77}, False)


@pytest.mark.parametrize("collector", [[False], [OSError], [True]])
async def test_interruptions_are_unknown_without_a_current_log(
    server: ScriptedServer, collector: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CommitWaitMonitor, "_wait_for_collector", Mock(side_effect=collector))
    if collector == [True]:
        (server.instance.layout.log_dir / "a.log").unlink()
    assert await sample(server) == (None, False)


async def test_callers_share_a_sample_only_if_it_began_after_their_calls(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def update_slowly() -> bool:
        await asyncio.sleep(0)
        return True

    monkeypatch.setattr(server.commit_waits, "_update_from_log", update_slowly)
    await asyncio.gather(*(sample(server) for _ in range(4)))
    assert len(server.take("log_min_messages")) == 2
