"""``holdfast restore``: its options, the choice of the source, and its output."""

import json
import os
import stat
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import click
import pytest
from click.testing import CliRunner

from holdfast.cli.exit_status import run_async
from holdfast.cli.local_clusters import LocalClusters
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup.captured_node import SavedNode
from holdfast.features.backup.commands import restore as command
from holdfast.features.backup.configuration import StoredConfiguration
from holdfast.features.backup.planning import RestoreTarget
from holdfast.features.backup.restore import RestoreReport, RestoreRequest
from holdfast.features.backup.settings import BackupSettings
from holdfast.postgres.config_files import ServerFiles
from tests.support.features.backup.history import ARCHIVE, at, name, second
from tests.support.features.backup.simulation import START_S, Simulation, build_capture, simulation, write_files

__all__ = ["simulation"]

REPORT = RestoreReport("/source", "a target", "label", 2048, Lsn(1), Lsn(2), True, "0b", 4, 60_000, 7000, 9000)


class Lab(LocalClusters):
    """Local clusters. The directory ``local`` is one whose repository is that of the simulation."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.created: list[object] = []

    def has_cluster(self, directory: Path) -> bool:
        return directory.name == "local"

    def read_first_node(self, directory: Path) -> Any:
        return Mock(get=lambda _: self._simulation.settings)

    def check_restore_target(self, directory: Path) -> None:
        if directory.name == "local":
            raise ConfigurationError("local is not empty")

    @asynccontextmanager
    async def create_restore_target(
        self, directory: Path, *, nodes: int, tls: bool, major: int | None
    ) -> AsyncIterator[NodeSettings]:
        self.created.append((directory, nodes, tls, major))
        yield self._simulation.read_node_settings()


@pytest.fixture(autouse=True)
def lab(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> Lab:
    monkeypatch.chdir(simulation.root)
    monkeypatch.setattr(tempfile, "tempdir", str(simulation.root))
    lab = Lab(simulation)
    monkeypatch.setattr(command, "load_local_clusters", lambda: lab)
    return lab


@pytest.fixture
def restore_node(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    monkeypatch.setattr("holdfast.features.backup.restore.restore_node", mock := AsyncMock(return_value=REPORT))
    return mock


def run(options: str, *arguments: str) -> str:
    """Return the output, without its line breaks."""
    try:
        result = CliRunner().invoke(
            command.restore, [*options.split(), *arguments], standalone_mode=False, catch_exceptions=False
        )
    finally:
        assert not list(Path.cwd().glob("**/holdfast-scratch-*"))
    return " ".join(result.output.split())


def test_contradictory_or_incomplete_options_are_refused() -> None:
    cases = {
        "--from repository": "--dir .* --config",
        "--from repository --dir new --config node/agent.toml": "destination",
        "--dry-run": "No repository .* --from",
        "--dry-run --from repository --repo 2 --work-dir work": "--work-dir",
        "--config node/agent.toml --repo 2": r"\[backup.second\]",
        "--dry-run --from s3://bucket": "^--from: an s3:// repository requires s3_endpoint",
        "--to-lsn 0/1 --to-name a": "mutually exclusive",
        "--to-time 2026-03-01T14:30": "time zone",
        "--to-time yesterday": "yesterday.* 14:30:00Z",
        "--to-xid 1:a": r"not valid.*'a'\.$",
        "--to-lsn 17": "not valid",
        "--tablespace-map a=/srv": "a=/srv",
        "--tablespace-map 1=srv": "1=srv",
        "--snapshot saved --from repository": "no other source",
        "--snapshot saved --to-name a": "^--snapshot .* target",
        "--capture saved --dry-run": "^--capture .* --dry-run",
        "--capture saved --backup first": "^--capture .* --backup",
        "--capture saved --dir new": "^--capture .* --work-dir",
    }
    for options, message in cases.items():
        with pytest.raises(click.UsageError, match=message):
            run(options)


def test_options_become_the_request(simulation: Simulation, restore_node: AsyncMock, lab: Lab) -> None:
    settings = simulation.read_node_settings()
    for options, target in [
        ([], RestoreTarget()),
        (["--to-time", " 1970-01-01 00:00:09 UTC"], RestoreTarget(time=second(9))),
        (["--to-lsn", "0/10"], RestoreTarget(lsn=Lsn(16))),
        (["--to-xid", "3:704"], RestoreTarget(xid=704, epoch=3)),
        (["--before-xid", "704"], RestoreTarget(xid=704, inclusive=False)),
        (["--to-name", "release"], RestoreTarget(name="release")),
    ]:
        run("--from repository --config node/agent.toml", *options)
        assert restore_node.call_args.args[1::2] == (RestoreRequest(settings, target), START_S)
    others = "--backup first --tablespace-dir /a --tablespace-map 1=/b --tablespace-map 2=/c/../d --no-configuration"
    run(f"--from local --dir new --nodes 5 --tls {others}")
    locations = {"1": Path("/b"), "2": Path("/d")}
    assert restore_node.call_args.args[1] == RestoreRequest(
        settings, RestoreTarget(), "first", Path("/a"), False, locations
    )
    assert lab.created == [(Path("new"), 5, True, 17)]


def test_dry_run_checks_any_destination_and_changes_nothing(simulation: Simulation) -> None:
    run_async(simulation.store_configuration(7, StoredConfiguration(ServerFiles())))
    url = simulation.repository.store.url
    expected = RestoreReport(url, "transaction 704", "second", 5000, at(7.1), at(8.5), configuration_ms=7000)
    options = "--from repository --dry-run --to-xid 704"
    assert RestoreReport.from_json(run(f"{options} --json").encode()) == expected
    assert json.loads(run(f"{options} --json --no-configuration"))["configuration_ms"] is None
    text = run(options)
    assert ("no destination" in text, "RPO" in text, "RTO" in text, "Volumes" in text) == (True, False, False, False)
    for destination in ("--config node/agent.toml", "--dir new"):
        assert "omit --dry-run" in run(f"{options} {destination}")
    assert sorted(os.listdir(simulation.node_dir)) == ["agent.toml", "replication", "superuser"]
    write_files(simulation.node_dir, {"data/PG_VERSION": ""})
    for destination in ("--config node/agent.toml", "--dir local"):
        with pytest.raises(ConfigurationError, match="is not empty"):
            run(f"{options} {destination}")


def test_report_has_the_facts_and_the_next_step_for_its_destination(restore_node: AsyncMock) -> None:
    restore_node.return_value = replace(REPORT, configuration_ms=120_000, notes=("one", "two"), tablespaces={"1": "/a"})
    text = run("--from repository --config node/agent.toml")
    for fact in ("/source", "a target", "label (2.0 KiB)", "0/1 to 0/2", "1=/a", "00:02:00", "Note one Note two"):
        assert fact in text
    for fact in ("RPO 7.00 s", "00:01:00", "start of this restore", "RTO 9.00 s", "0b", "epoch 4", "etcd"):
        assert fact in text
    text = run("--from repository --dir new --to-time 1970-01-01T00:00:09Z")
    assert ("before the target" in text, "up --dir new" in text, "etcd" in text) == (True, True, False)
    restore_node.return_value = replace(REPORT, recovered_until_ms=None, rpo_ms=None)
    assert run("--from repository --config node/agent.toml --in-pod").endswith("epoch 4")


def test_source_is_a_location_a_file_a_local_cluster_or_the_agents_own(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    section = '[backup]\nrepository = "/{}"\nkey_command = ["key"]\nsecond = {{repository = "/two", key_file = "/key"}}'
    write_files(simulation.root, {"file.toml": section.format("file"), "agent.toml": section.format("agent")})
    monkeypatch.setenv("HOLDFAST__BACKUP__PROCESSES", "7")
    agent = Path("agent.toml")

    def read(source: str | None, config: Path | None = None, key_file: Path | None = None, **repo: int) -> object:
        settings = command.read_backup_settings(source, config, key_file, **repo)
        return settings.repository, settings.key_command or settings.key_file, settings.processes

    default = BackupSettings().processes
    assert read("volume") == (f"{simulation.root}/volume", None, default)
    assert read("local") == (simulation.settings.repository, None, default)
    assert read("file.toml", agent) == ("/file", ("key",), default)
    assert read("gcs://bucket", agent) == ("gcs://bucket", ("key",), 7)
    assert read(None, agent) == ("/agent", ("key",), 7)
    assert read(None, agent, Path("/other")) == ("/agent", Path("/other"), 7)
    assert read(None, agent, repo=2) == ("/two", Path("/key"), 7)


@pytest.mark.parametrize(
    ("options", "error_type", "has_hint"),
    [
        ("--from two.toml --to-lsn 0/1", BackupError, True),
        ("--from two.toml --cluster-id 0b", ConfigurationError, True),
        ("--from two.toml --repo 2", BackupError, False),
        ("--from repository --to-lsn 0/1", BackupError, False),
    ],
)
def test_failure_of_the_first_repository_suggests_the_second(
    simulation: Simulation, options: str, error_type: type[Exception], has_hint: bool
) -> None:
    section = f'[backup]\nrepository = "{simulation.settings.repository}"\nsecond.repository = "/nowhere"'
    write_files(simulation.root, {"two.toml": section})
    with pytest.raises(error_type) as caught:
        run(f"--dry-run {options}")
    assert str(caught.value).count("/nowhere instead, use --repo 2") == has_hint


def test_time_selects_the_major_version(simulation: Simulation, restore_node: AsyncMock) -> None:
    simulation.set_cluster("0a.18", 18, created_ms=9000)
    run_async(simulation.set_archive(ARCHIVE))
    for options, major in (("", 18), ("--to-time 1970-01-01T00:00:08Z", 17), ("--cluster-id 0a.17", 17)):
        run(f"--from repository --dir new {options}")
        assert restore_node.call_args.args[0].record.cluster.major == major


def test_repository_of_plain_pgbackrest_is_refused_with_the_alternative(
    simulation: Simulation, restore_node: AsyncMock
) -> None:
    for directory in ("repository", "plain"):
        (simulation.root / directory / "backup" / "shop").mkdir(parents=True)
    with pytest.raises(BackupError, match="pgbackrest restore"):
        run("--from plain --dir new")
    restore_node.assert_not_called()
    run("--from repository --dir new")
    restore_node.assert_called_once()


@pytest.mark.parametrize(
    ("options", "origin", "facts"),
    [
        ("--capture saved --from repository", {"node": "n2", "epoch": 3}, ("n2", "capture")),
        ("--snapshot saved --work-dir node", {}, ("snapshot",)),
    ],
)
def test_saved_node_is_served_until_its_server_ends(
    simulation: Simulation,
    monkeypatch: pytest.MonkeyPatch,
    options: str,
    origin: dict[str, object],
    facts: tuple[str, ...],
) -> None:
    end = WalPosition(3, Lsn(at(8.5) + 32))
    saved = simulation.save_node(end)
    if "--from" in options:
        (saved / "pg_wal" / name(3, 8)).unlink()
    monkeypatch.setattr("holdfast.features.incident.operations.unpack_capture", lambda *_: (build_capture(end), saved))
    inspect = AsyncMock(return_value=SavedNode(saved, end, has_data_files=True))
    monkeypatch.setattr("holdfast.features.backup.captured_node.inspect_snapshot", inspect)
    output = json.loads(run(f"{options} --json"))
    assert output == {**origin, "end_of_wal": str(end.lsn), "dsn": simulation.server.build_dsn()}
    assert simulation.server.work_dir.parents[1] == (simulation.root if origin else simulation.node_dir)
    text = run(options)
    assert all(fact in text for fact in (*facts, str(end.lsn), f"psql '{simulation.server.build_dsn()}'"))


def test_saved_node_needs_a_usable_work_directory_and_another_user_than_root(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(HostEnvironmentError, match="missing"):
        run("--capture saved --work-dir missing")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(command, "refuse_root", lambda *_: None)
    for source in ("", "--from repository"):
        with pytest.raises(ConfigurationError, match=r"^--capture .* root"):
            run(f"--capture saved {source}")
    monkeypatch.setattr("holdfast.features.incident.operations.unpack_capture", Mock(side_effect=BackupError("read")))
    with pytest.raises(BackupError, match="read"):
        run("--capture saved --from local")


def test_scratch_directory_can_be_entered_but_not_listed_by_others(simulation: Simulation) -> None:
    with command._make_scratch_dir(simulation.node_dir) as path:
        assert (path.parent, stat.S_IMODE(path.stat().st_mode)) == (simulation.node_dir, 0o711)
        path.rmdir()
    with pytest.raises(HostEnvironmentError, match="missing"), command._make_scratch_dir(Path("missing")):
        pass


def test_progress_is_shown_in_thousandths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "ProgressBars", bars := Mock())
    with command._show_progress(hidden=False) as progress:
        progress("stage", 0.25)
    bars().show.assert_called_once_with("stage", 250, 1000)
