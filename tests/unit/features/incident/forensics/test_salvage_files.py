"""The files of a salvage, from the agent's writer to the output of the commands."""

import errno
import json
import os
import tarfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.commands.lost import print_rows, print_script
from holdfast.features.incident.lost.files import PartWriter
from holdfast.features.incident.lost.salvage import output
from holdfast.features.incident.lost.salvage.selection import Selection, State
from holdfast.features.incident.lost.service import build_routes
from holdfast.features.incident.lost.types import RowChange, SalvagedTransaction, TableDefinition
from holdfast.system.storage.encryption import Encryptor
from tests.support.agent.routes import NODE, serve_routes

SELECTION = Selection(included=frozenset({7}))
KEY = pyrage.x25519.Identity.generate()
TABLE = TableDefinition("app", "public", "t", (("note", "text"),))
ROWS = [{"note": f"ü\r\n{number}"} for number in range(20)]
LOST = LostTransaction(
    7, Lsn(110), "then", relations={TABLE.full_name: TupleCounts(20)}, client=ClientIdentity("u", "d", "a", "h")
)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "PART_BYTES", 1000)


@pytest.fixture
def identity(tmp_path: Path) -> Path:
    path = tmp_path / "key"
    path.write_text(str(KEY))
    return path


def store(state_dir: Path, *, is_encrypted: bool = True) -> LostTransactionReport:
    directory = state_dir / "evidence" / "epoch-2"
    directory.mkdir(parents=True)
    report = LostTransactionReport(Member(NODE, "0000000c"), 2, 1, Lsn(100), Lsn(200), str(directory), (LOST,))
    files = output.SalvageOutput(report, Encryptor([str(KEY.to_public())]) if is_encrypted else None)
    files.create()
    with suppress(OSError):
        files.write_transaction(LOST, (RowChange(TABLE, None, row) for row in ROWS), SalvagedTransaction("app"))
        files.finish()
    return replace(report, salvage=files.build_result([], 1))


async def test_encrypted_rows_are_printed_with_the_key(
    tmp_path: Path, identity: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = store(tmp_path)
    async with serve_routes(tmp_path, *build_routes(tmp_path)) as cluster:
        await print_rows(cluster, [report], [], None, identity, as_json=True)
        assert [row["after"] for row in json.loads(capsys.readouterr().out)["rows"]] == ROWS
        await print_script(cluster, [report], [], identity, SELECTION, as_json=True)
    script = json.loads(capsys.readouterr().out)["sql"]
    assert script.count("-- insert into public.t") == len(ROWS)
    with tarfile.open(Path(report.evidence_dir, "changes.jsonl.age.tar")) as archive:
        parts = [pyrage.decrypt(file.read(), [KEY]) for file in map(archive.extractfile, archive) if file]
    assert len(parts) > 1
    assert [json.loads(line)[-1] for line in b"".join(parts).splitlines()[1:-1]] == ROWS


async def test_missing_or_wrong_key_is_an_error_before_any_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = store(tmp_path)
    identity = tmp_path / "other key"
    identity.write_text(str(pyrage.x25519.Identity.generate()))
    async with serve_routes(tmp_path, *build_routes(tmp_path)) as cluster:
        with pytest.raises(ConfigurationError, match=f"encrypted to {KEY.to_public()}.*--identity"):
            await print_script(cluster, [report], [], None, SELECTION, as_json=True)
        with pytest.raises(HostEnvironmentError, match="Check --identity"):
            await print_rows(cluster, [report], [], None, identity, as_json=True)
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("damage", ["truncation", "header", "content"])
async def test_damaged_file_is_an_error(tmp_path: Path, identity: Path, damage: str) -> None:
    report = store(tmp_path)
    path = tmp_path / "evidence" / "epoch-2" / "changes.jsonl.age.tar"
    with tarfile.open(path) as archive:
        last = archive.getmembers()[-1]
    with path.open("r+b") as file:
        file.seek(last.offset_data + last.size - 8 if damage == "content" else last.offset)
        file.write(bytes(8))
        if damage == "truncation":
            file.truncate(last.offset)
    async with serve_routes(tmp_path, *build_routes(tmp_path)) as cluster:
        with pytest.raises(HostEnvironmentError, match=r"has changed|could not decrypt"):
            await print_script(cluster, [report], [], identity, SELECTION, as_json=False)


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_full_disk_leaves_readable_rows_and_a_script_that_omits_them(
    tmp_path: Path,
    identity: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_encrypted: bool,
) -> None:
    original = PartWriter._append

    def append(writer: PartWriter, name: str, data: bytes) -> int:
        if b'15"}]' in data:
            original(writer, name, data[:50])
            raise OSError(errno.ENOSPC, "No space left on device")
        return original(writer, name, data)

    monkeypatch.setattr(PartWriter, "_append", append)
    report = store(tmp_path, is_encrypted=is_encrypted)
    assert report.salvage is not None
    assert 0 < report.salvage.rows <= 15
    async with serve_routes(tmp_path, *build_routes(tmp_path)) as cluster:
        await print_rows(cluster, [report], [], None, identity, as_json=False)
        assert len(capsys.readouterr().out.splitlines()) == report.salvage.rows
        await print_script(cluster, [report], [], identity, SELECTION, as_json=False)
    assert "transaction 7: needs a decision: not all of its rows" in capsys.readouterr().out


async def test_report_is_streamed_unchanged_and_an_empty_file_is_an_error(tmp_path: Path) -> None:
    report = replace(store(tmp_path), transactions=(LOST,) * 1000)
    path = tmp_path / "evidence" / "epoch-2" / "lost.json"
    path.write_bytes(b"".join(report.iter_json()))
    async with serve_routes(tmp_path, *build_routes(tmp_path)) as cluster:
        assert await cluster.agent_client(NODE).fetch_lost_reports() == [report]
        path.write_bytes(b"")
        with pytest.raises(AgentUnavailableError, match="cannot be read"):
            await cluster.agent_client(NODE).fetch_lost_reports()


async def test_script_is_refused_for_an_earlier_version_or_a_wrong_selection(tmp_path: Path) -> None:
    report = store(tmp_path, is_encrypted=False)
    earlier = LostTransactionReport.from_json(report.to_json().replace(b'"changes"', b'"script"'))
    async with serve_routes(tmp_path, *build_routes(tmp_path)) as cluster:
        for stored, selection, message in (
            (earlier, SELECTION, "earlier version"),
            (report, Selection(excluded=frozenset({8})), "8 is not listed"),
            (report, Selection(database="other"), "no rows of database other"),
        ):
            with pytest.raises(ConfigurationError, match=message):
                await print_script(cluster, [stored], [], None, selection, as_json=False)


@pytest.mark.parametrize("response", ClientResponse)
def test_only_possibly_acknowledged_commit_is_selected_by_default(response: ClientResponse) -> None:
    lost = replace(LOST, client_response=response)
    state, _ = Selection().decide(1, lost, SalvagedTransaction())
    assert (state is State.SELECTED) == (response is ClientResponse.POSSIBLY_COMMITTED)
    assert state is not State.ACCEPTED
    assert SELECTION.decide(1, lost, SalvagedTransaction())[0] is State.SELECTED
    assert SELECTION.decide(1, replace(lost, is_partial=True), SalvagedTransaction())[0] is State.NEEDS_DECISION


@pytest.mark.parametrize("free_bytes", [10, 9])
def test_rows_leave_half_of_the_space_that_was_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int
) -> None:
    monkeypatch.setattr("holdfast.features.incident.lost.files.get_free_bytes", lambda path: free_bytes)
    writer = PartWriter(tmp_path, None)
    for name, lines in (("a", "123\n"), ("b", "45\n")):
        writer.add(name, lines)
        with suppress(HostEnvironmentError):
            writer.flush()
    assert (writer.sizes_bytes, writer.buffered_bytes) == (({"a": 4, "b": 3}, 0) if free_bytes == 10 else ({"a": 4}, 3))


def test_tables_with_long_or_similar_names_get_their_own_files(tmp_path: Path) -> None:
    files = output.SalvageOutput(store(tmp_path), None)
    files.create()
    names = [("a.b", "c"), ("a", "b.c"), ("/" * 63, "/" * 62 + "a"), ("/" * 63, "/" * 62 + "b")]
    changes = (RowChange(replace(TABLE, schema=schema, name=name), None, ROWS[0]) for schema, name in names)
    files.write_transaction(LOST, changes, SalvagedTransaction())
    files.finish()
    stored = {str(path.relative_to(path.parents[1])) for path in tmp_path.glob("evidence/*/rows/*")}
    assert (len(stored), stored) == (4, set(files.build_result([], 0).files.values()))


def test_finished_files_and_their_directories_are_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: set[int] = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    directory = Path(store(tmp_path).evidence_dir)
    assert synced == {path.stat().st_ino for path in (directory, *directory.rglob("*"))}
