"""The temporary server with the state of a capture or a snapshot."""

import asyncio
import stat
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup import captured_node
from holdfast.features.backup.captured_node import (
    SavedNode,
    describe_capture,
    inspect_snapshot,
    run_while_space_lasts,
    start_captured_node,
)
from holdfast.features.incident.manifest import CaptureFileKind, CaptureState, OmissionReason, OmittedItem
from holdfast.postgres.snapshots import compute_min_free_bytes
from tests.support.features.backup.history import SECOND, at, name
from tests.support.features.backup.simulation import Simulation, build_capture, list_tree, simulation, write_files

__all__ = ["simulation"]

END = WalPosition(3, Lsn(at(9.5) + 32))


async def start(simulation: Simulation, node: SavedNode, *, has_repository: bool = True) -> dict[str, int]:
    """Start and stop the server, and return the permissions of its files."""
    before = list_tree(node.data_dir)
    repository = simulation.repository if has_repository else None
    arguments = node, repository, simulation.installation, None, simulation.root / "work", simulation.progress
    async with start_captured_node(*arguments) as server:
        assert simulation.server.settings["default_transaction_read_only"] == "on"
        paths = {path: server.data_dir / path for path in (".", *list_tree(server.data_dir))}
        modes = {relative: stat.S_IMODE(path.stat().st_mode) for relative, path in paths.items()}
    assert list_tree(node.data_dir) == before
    return modes


async def test_data_files_are_recovered_with_exactly_the_wal_since_their_checkpoint(simulation: Simulation) -> None:
    saved = simulation.save_node(END)
    modes = await start(simulation, SavedNode(saved, END, has_data_files=True), has_repository=False)
    assert simulation.server.replayed[-1].lsn == at(9.5)
    assert {path[7:] for path in modes if path.startswith("pg_wal/")} == {name(3, 8), name(3, 9), "00000003.history"}
    assert {modes[path] for path in (".", "pg_tblspc", "pg_notify", "pg_logical/snapshots")} == {0o700}
    assert simulation.stages == {"Copying the files": [0, 0, 0.5]}


@pytest.mark.parametrize(("end_lsn", "missing"), [(at(9), None), (at(9) + 1, 9)])
async def test_segment_that_the_capture_lacks_comes_from_the_repository(
    simulation: Simulation, end_lsn: int, missing: int | None
) -> None:
    simulation.records.append(replace(simulation.records[0], lsn=Lsn(at(9) - 32)))
    node = SavedNode(simulation.save_node(END), WalPosition(3, Lsn(end_lsn)), has_data_files=True)
    (node.data_dir / "pg_wal" / name(3, 9)).unlink()
    if missing is None:
        await start(simulation, node, has_repository=False)
    else:
        with pytest.raises(BackupError, match=f"{name(3, 9)} .* --from"):
            await start(simulation, node, has_repository=False)
        await start(simulation, node)
        assert simulation.engine.reads == [name(3, 9)]


async def test_crash_recovery_that_ends_early_is_an_error_unless_the_node_was_shut_down(simulation: Simulation) -> None:
    simulation.invalid_lsns = {at(9.5)}
    node = SavedNode(simulation.save_node(END), END, has_data_files=True)
    with pytest.raises(BackupError, match=f"{Lsn(at(9.2) + 32)}.*{END.lsn}"):
        await start(simulation, node)
    control_file = node.data_dir / "global" / "pg_control"
    control_file.write_text(control_file.read_text().replace("in production", "shut down"))
    await start(simulation, node)


@pytest.mark.parametrize(
    ("end_lsn", "label", "last"),
    [(END.lsn, "second", 9.5), (SECOND.stop_lsn, "second", 7.2), (SECOND.stop_lsn - 1, "first", 7.2)],
)
async def test_capture_without_data_files_is_replayed_on_the_last_backup_before_its_end(
    simulation: Simulation, end_lsn: int, label: str, last: float
) -> None:
    simulation.engine.segments -= {name(3, number) for number in (8, 9, 10)}
    node = SavedNode(simulation.save_node(END), WalPosition(3, Lsn(end_lsn)), has_data_files=False)
    await start(simulation, node)
    assert label in simulation.engine.reads
    assert simulation.server.replayed[-1].lsn == at(last)


async def test_capture_without_data_files_needs_the_repository_of_its_cluster(simulation: Simulation) -> None:
    node = SavedNode(simulation.save_node(END), END, has_data_files=False)
    with pytest.raises(ConfigurationError, match="no data files"):
        await start(simulation, node, has_repository=False)
    write_files(node.data_dir, {"global/pg_control": "another cluster"})
    with pytest.raises(ConfigurationError, match="--cluster-id"):
        await start(simulation, node)


def test_capture_has_data_files_only_if_it_is_finished_and_lacks_none() -> None:
    capture = build_capture(END)
    for kind in CaptureFileKind:
        partial = replace(capture, omitted=(OmittedItem("file", kind, OmissionReason.NO_SPACE),))
        assert describe_capture(partial, Path()) == SavedNode(Path(), END, kind not in ("control", "state", "data"))
    assert not describe_capture(replace(capture, state=CaptureState.INTERRUPTED), Path()).has_data_files
    with pytest.raises(BackupError, match="n2"):
        describe_capture(build_capture(None), Path())


async def test_snapshot_is_accepted_only_if_a_server_on_its_copy_is_safe(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(captured_node, "WalEndFinder", finder := Mock(return_value=AsyncMock()))
    finder.return_value.find_end.return_value = END
    saved = simulation.save_node(END)
    assert await inspect_snapshot(saved, simulation.installation) == SavedNode(saved, END, has_data_files=True)
    assert finder.call_args.kwargs == {"syncs": False}  # the snapshot is read-only

    async def assert_refused(error_type: type[Exception], detail: str) -> None:
        with pytest.raises(error_type, match=detail):
            await inspect_snapshot(saved, simulation.installation)

    finder.return_value.find_end.side_effect = OSError("I/O error")
    await assert_refused(BackupError, "I/O error")
    (saved / "pg_xact").symlink_to(simulation.node_dir)
    await assert_refused(HostEnvironmentError, "pg_xact")
    write_files(saved, {"backup_label": ""})
    await assert_refused(BackupError, "rewind")
    (saved / "backup_label").unlink()
    (saved / "PG_VERSION").unlink()
    await assert_refused(BackupError, "rewind")
    write_files(saved, {"PG_VERSION": "16"})
    await assert_refused(HostEnvironmentError, "postgresql-16")
    monkeypatch.setattr("holdfast.postgres.process.Postmaster.find", Mock())
    await assert_refused(ConfigurationError, "running")
    (saved / "global" / "pg_control").unlink()
    await assert_refused(ConfigurationError, "not a readable data directory")


async def test_work_is_cancelled_before_the_volume_is_full(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fill_volume() -> None:
        await asyncio.sleep(0)
        simulation.free_bytes -= 1
        await asyncio.Event().wait()

    monkeypatch.setattr(captured_node, "_SPACE_INTERVAL_S", 0)
    simulation.free_bytes = compute_min_free_bytes(2**40)
    with pytest.raises(BackupError):
        await run_while_space_lasts(simulation.root, AsyncMock(side_effect=BackupError))
    with pytest.raises(HostEnvironmentError, match="--work-dir"):
        await run_while_space_lasts(simulation.root, fill_volume)
    assert len(asyncio.all_tasks()) == 1
