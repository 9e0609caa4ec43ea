"""Invalid input or environment: one error that names the setting and the fix, exit status 2, and no leftovers."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.postgres.installation import PROGRAMS
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.configs import write_configs
from holdfast_lab.sandbox.layout import ClusterLayout, make_directories
from holdfast_lab.sandbox.servers import find_servers
from lab.tests.unit.sandbox.test_layout import cluster_file
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.sandbox.fixtures import processes_below


@pytest.fixture
def stopped(place: Path) -> ClusterLayout:
    """Create the directory of a stopped cluster."""
    layout = ClusterLayout.from_directory(place / "stopped")
    write_configs(layout, make_directories(layout, cluster_file(), None))
    return layout


@pytest.mark.parametrize(
    "command", ["status", "down", "switchover", "traffic ramp show", "lab drill run primary-crash"]
)
def test_command_without_cluster_suggests_up(place: Path, command: str) -> None:
    typed = {"HOLDFAST_COMMAND": "../clone/holdfast"}
    done = holdfast(*command.split(), "--dir", place / "none", environment=typed)
    assert_refused(done, "contains no Holdfast cluster", "`../clone/holdfast up --dir")
    assert not (place / "none").exists()


@pytest.mark.parametrize(
    ("arguments", "fragments"),
    [
        (("--nodes", "2"), ("--nodes 2", "a standby remains to confirm commits")),
        (("--nodes", "10"), ("--nodes 10", "at most 9")),
        (("--nodes", "three"), ("--nodes", "not a valid integer")),
        (("--port", "70000"), ("--port", "70000")),
    ],
)
def test_up_rejects_invalid_numbers(place: Path, arguments: tuple[str, ...], fragments: tuple[str, ...]) -> None:
    assert_refused(holdfast("up", "--dir", place / "c", *arguments), *fragments)
    assert not (place / "c").exists()


def test_up_rejects_nonempty_directory(place: Path) -> None:
    (place / "precious").write_text("x")
    assert_refused(holdfast("up", "--dir", place), f"--dir {place}", "is not empty", "choose another")
    assert (place / "precious").read_text() == "x"


def test_up_rejects_port_in_use(place: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert_refused(holdfast("up", "--dir", place / "c", "--port", port), f"--port {port}", "in use")
    assert not (place / "c").exists()


@pytest.mark.live
def test_up_fails_if_saved_port_is_in_use(stopped: ClusterLayout) -> None:
    file = stopped.load()
    postgresql, etcd = find_servers(prerequisites.get_private_copy_dir(stopped), file.os_user)
    stopped.save(replace(file, postgresql=postgresql, etcd=etcd))
    port = file.ports.etcd_client
    with socket.create_server(("127.0.0.1", port)):
        assert_refused(holdfast("up", "--dir", stopped.root), f"port {port}", "ports.etcd_client", "in use")
    assert processes_below(stopped.root) == []


def write_stub(path: Path, output: str) -> None:
    path.write_text(f"#!/bin/sh\necho '{output}'\n")
    path.chmod(0o755)


def test_up_rejects_missing_or_old_postgresql(place: Path) -> None:
    nowhere = {"HOLDFAST_PG_BINDIR": str(place / "nowhere")}
    assert_refused(holdfast("up", "--dir", place / "c", environment=nowhere), "HOLDFAST_PG_BINDIR", "nowhere")
    old = place / "old"
    old.mkdir()
    for program in PROGRAMS:
        write_stub(old / program, f"{program} (PostgreSQL) 12.22")
    too_old = {"HOLDFAST_PG_BINDIR": str(old)}
    assert_refused(holdfast("up", "--dir", place / "c", environment=too_old), "HOLDFAST_PG_BINDIR", "too old", "14")
    assert not (place / "c").exists()


def test_up_rejects_missing_or_old_etcd(place: Path) -> None:
    write_stub(place / "etcd", "etcd Version: 3.3.25")
    too_old = {"HOLDFAST_ETCD": str(place / "etcd")}
    assert_refused(holdfast("up", "--dir", place / "c", environment=too_old), "HOLDFAST_ETCD", "too old", "3.4")
    missing = {"HOLDFAST_ETCD": str(place / "nowhere")}
    assert_refused(holdfast("up", "--dir", place / "c", environment=missing), "HOLDFAST_ETCD", "does not exist")
    assert not (place / "c").exists()


def test_up_rejects_different_os_user(stopped: ClusterLayout) -> None:
    file = stopped.load()
    stopped.save(replace(file, os_user=None if file.os_user else "postgres"))
    assert_refused(holdfast("up", "--dir", stopped.root), "start it as that user")


def test_up_rejects_changed_node_count(stopped: ClusterLayout) -> None:
    assert_refused(holdfast("up", "--dir", stopped.root, "--nodes", 5), "--nodes 5", "has 3")


def test_newer_directory_format_is_rejected(stopped: ClusterLayout) -> None:
    text = stopped.cluster_file.read_text().replace('"format": 2', '"format": 3')
    stopped.cluster_file.write_text(text)
    for command in ("up", "status", "down"):
        assert_refused(holdfast(command, "--dir", stopped.root), "has format 3", "use the version that created it")


def test_drill_rejects_stopped_cluster(stopped: ClusterLayout) -> None:
    assert_refused(
        holdfast("lab", "drill", "run", "primary-crash", "--dir", stopped.root), "is not running", "holdfast up"
    )


def test_demo_rejects_unwritable_output_paths(place: Path) -> None:
    assert_refused(holdfast("demo", "--output", place / "no" / "file", cwd=place), "--output", "cannot be written")
    (place / "taken").write_text("x")
    for unwritable in (place / "taken", place / "taken" / "below", Path("/proc/holdfast")):
        assert_refused(holdfast("demo", "--report", unwritable), "--report", str(unwritable))


def test_unknown_command_option_or_drill_is_rejected() -> None:
    assert_refused(holdfast("upp"), "No such command 'upp'")
    assert_refused(holdfast("up", "--colour"), "No such option", "--colour")
    assert_refused(holdfast("lab", "drill", "run", "flood"), "flood", "primary-crash")


@pytest.mark.parametrize("command", ["agent", "proxy"])
@pytest.mark.parametrize(
    ("text", "fragments"),
    [
        (None, ("No such file",)),
        (b"\xff\xfe", ("not a text file",)),
        (b"[store\n", ("not valid TOML",)),
        (b"[dcss]\n", ("unknown setting dcss", "the closest setting is ")),
        (b"[dcs]\nendpoints = 3\n", ("setting dcs.endpoints",)),
        (b"[dcs]\nendpoints = ['localhost:2379']\n", ("dcs.endpoints", "http://host:2379")),
        (b"[timeouts]\nunreachable_timeout_ms = 'long'\n", ("timeouts.unreachable_timeout_ms", "whole number")),
        (
            b"[timeouts]\nunreachable_timeout_ms = 900\n",
            ("timeouts.unreachable_timeout_ms = 900", "2 times timeouts.heartbeat_interval_ms"),
        ),
        (b"[timeouts]\npeer_timeout_ms = 600\n", ("timeouts.heartbeat_interval_ms = 500", "timeouts.peer_timeout_ms")),
        (b"[cluster]\nnodes = ['n1', 'n2', 'n1']\n", ("setting cluster.nodes: n1 is listed twice",)),
    ],
)
def test_invalid_configuration_file_is_rejected(
    place: Path, command: str, text: bytes | None, fragments: tuple[str, ...]
) -> None:
    path = place / "x.toml"
    if text is not None:
        path.write_bytes(text)
    assert_refused(holdfast("run", command, "--config", path), str(path), *fragments)


@pytest.mark.parametrize(
    ("arguments", "fragments"),
    [
        (("--ledger", "l.csv"), ("Missing option", "--key")),
        (("--ledger", "l.csv", "--key", "id="), ("--key 'id='", "COLUMN=LEDGER_COLUMN")),
        (("--ledger", "l.csv", "--key", "id", "--key", "id=x"), ("--key id", "given twice")),
        (("--ledger", "l.csv", "--key", "id", "--output", "/proc/no"), ("--output /proc/no", "cannot be written")),
    ],
)
def test_reconcile_rejects_invalid_options(
    stopped: ClusterLayout, arguments: tuple[str, ...], fragments: tuple[str, ...]
) -> None:
    refused = holdfast("incident", "lost", "reconcile", "--dir", stopped.root, *arguments)
    assert_refused(refused, *fragments)
    assert "hidden" not in refused.stderr
