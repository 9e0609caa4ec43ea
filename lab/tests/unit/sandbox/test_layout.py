"""Creation, validation and cleanup of a local cluster's directory."""

import json
import socket
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.postgres.installation import remember_installation
from holdfast_lab.sandbox import layout as sandbox_layout
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.layout import ClusterFile, ClusterLayout, ServerProgram
from holdfast_lab.sandbox.ports import choose_proxy_ports, is_port_free, iter_free_ports
from tests.support.installations import oldest_and_newest, readable


def cluster_file(count: int = 3) -> ClusterFile:
    names = sandbox_layout.make_node_names(count)
    return ClusterFile(
        "main",
        names,
        sandbox_layout.allocate_ports(names, None, any_port=True),
        ServerProgram("17.10", "fetched", "/somewhere/bin"),
        ServerProgram("3.5.1", "fetched", "/somewhere/etcd"),
        os_user=prerequisites.find_server_user(),
    )


def make_cluster(root: Path) -> tuple[ClusterLayout, ClusterFile]:
    layout = ClusterLayout.from_directory(root)
    return layout, sandbox_layout.make_directories(layout, cluster_file(), None)


def test_cluster_file_names_the_programs_of_an_upgrade_in_place(place: Path) -> None:
    layout, _ = make_cluster(place / "c")
    installation = readable(oldest_and_newest()[-1])
    layout.save(replace(layout.load(), postgresql=ServerProgram("13.1", "system", "/removed/bin")))
    remember_installation(layout.node("n2") / "state", replace(installation, source="upgrade"))
    assert layout.load().postgresql.version == "13.1"
    layout.data_dir("n2").mkdir(exist_ok=True)
    (layout.data_dir("n2") / "PG_VERSION").write_text(f"{installation.major}\n")
    assert layout.load().postgresql.version.startswith(f"{installation.major}.")


def test_cluster_file_round_trips(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    assert layout.load() == file
    assert layout.exists()


def test_secrets_are_random_and_private(place: Path) -> None:
    layout, _ = make_cluster(place / "c")
    other, _ = make_cluster(place / "d")
    for name in sandbox_layout.SECRETS:
        assert stat.S_IMODE(layout.secret_file(name).stat().st_mode) == 0o600
        assert len(layout.read_secret(name)) >= 24
        assert layout.read_secret(name) != other.read_secret(name)
    assert stat.S_IMODE(layout.secrets.stat().st_mode) == 0o700


def test_allocated_ports_are_distinct() -> None:
    ports = [port for _, port in cluster_file(9).ports.iter_labelled()]
    assert len(ports) == len(set(ports)) == 5 + 2 * 9


def test_directory_without_cluster_is_rejected(place: Path) -> None:
    with pytest.raises(ConfigurationError, match="contains no Holdfast cluster: create one with `holdfast up"):
        ClusterLayout.from_directory(place / "nothing").load()
    (place / "file").write_text("x")
    with pytest.raises(ConfigurationError, match="contains no Holdfast cluster"):
        ClusterLayout.from_directory(place / "file").load()
    with pytest.raises(ConfigurationError, match="is not a directory"):
        sandbox_layout.check_directory_unused(ClusterLayout.from_directory(place / "file"))
    with pytest.raises(ConfigurationError, match="is not empty and contains no Holdfast cluster"):
        sandbox_layout.check_directory_unused(ClusterLayout.from_directory(place))


def test_newer_format_is_rejected(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    layout.save(replace(file, format=sandbox_layout.FORMAT_VERSION + 1))
    with pytest.raises(
        ConfigurationError,
        match=f"has format {sandbox_layout.FORMAT_VERSION + 1}, but this version of Holdfast requires",
    ):
        layout.load()


@pytest.mark.parametrize("text", ["", "[]", "{}", "null", '{"format": 2}', '{"format": 2, "nodes": 3, "ports": []}'])
def test_damaged_cluster_file_is_rejected(place: Path, text: str) -> None:
    layout, _ = make_cluster(place / "c")
    layout.cluster_file.write_text(text)
    with pytest.raises(ConfigurationError, match=r"cluster\.json.*correct or restore the file"):
        layout.load()


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("cluster", "../x", r"cluster: should be 1 to 32 of a-z, 0-9 and -"),
        ("nodes", ["n1", "n2", "n2"], r"nodes contains a duplicate"),
        ("nodes", ["n1"], r"nodes lists 1, not 3 to 9"),
        ("nodes", ["n1", "n2", "N3!"], r"nodes\.2"),
        ("nodes", ["n1", "n2", "n4"], r"ports\.nodes has n1, n2, n3, and nodes has n1, n2, n4"),
        ("ports.write", "6432", r"ports\.write: should be a whole number, not '6432'"),
        ("ports.read", 70_000, r"ports\.read: should be at most 65535, not 70000"),
        ("ports.nodes.n2.api", None, r"ports\.nodes\.n2\.api: should be a whole number"),
        ("ports.etcd_client", 0, r"ports\.etcd_client"),
        ("postgresql.path", 3, r"postgresql\.path: should be text"),
        ("parameters", {"work_mem": 4}, r"parameters\.work_mem: should be text"),
        ("os_user", 0, r"os_user: should be text"),
        ("complete", "yes", r"complete: should be true or false"),
    ],
)
def test_invalid_value_error_names_the_key(place: Path, path: str, value: object, message: str) -> None:
    layout, _ = make_cluster(place / "c")
    raw = json.loads(layout.cluster_file.read_text())
    *above, last = path.split(".")
    inner = raw
    for part in above:
        inner = inner[part]
    inner[last] = value
    layout.cluster_file.write_text(json.dumps(raw))
    with pytest.raises(ConfigurationError, match=message):
        layout.load()


def test_missing_secret_error_names_the_file(place: Path) -> None:
    layout, _ = make_cluster(place / "c")
    layout.secret_file("app").unlink()
    with pytest.raises(ConfigurationError, match=r"secrets/app: No such file or directory: restore the file"):
        layout.read_secret("app")


def test_duplicate_port_error_names_both_keys(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    layout.save(replace(file, ports=replace(file.ports, read=file.ports.write)))
    with pytest.raises(ConfigurationError, match=r"ports\.write and ports\.read are both \d+"):
        layout.load()


def test_unknown_key_is_rejected(place: Path) -> None:
    layout, _ = make_cluster(place / "c")
    layout.cluster_file.write_text(json.dumps({**json.loads(layout.cluster_file.read_text()), "colour": "green"}))
    with pytest.raises(ConfigurationError, match="colour"):
        layout.load()


@pytest.mark.parametrize(
    ("count", "message"), [(2, "a standby remains to confirm commits"), (0, "at least 3"), (10, "at most 9")]
)
def test_node_count_out_of_range_is_rejected(count: int, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        sandbox_layout.make_node_names(count)


def fail_half_way(layout: ClusterLayout) -> None:
    with sandbox_layout.claim_directory(layout):
        sandbox_layout.make_directories(layout, cluster_file(), None)
        raise RuntimeError


def test_concurrent_creation_fails_without_damaging_directory(place: Path) -> None:
    layout = ClusterLayout.from_directory(place / "c")
    with sandbox_layout.claim_directory(layout):
        sandbox_layout.make_directories(layout, cluster_file(), None)
        with pytest.raises(ConfigurationError, match="another `holdfast up` is creating a cluster there"):
            fail_half_way(layout)
    assert layout.exists()


def test_failed_creation_removes_directory(place: Path) -> None:
    layout = ClusterLayout.from_directory(place / "c")
    with pytest.raises(RuntimeError):
        fail_half_way(layout)
    assert not layout.root.exists()


def test_failed_creation_keeps_preexisting_empty_directory(place: Path) -> None:
    layout = ClusterLayout.from_directory(place)
    with pytest.raises(RuntimeError):
        fail_half_way(layout)
    assert list(place.iterdir()) == []


def test_sockets_use_short_directory_if_path_is_too_long(place: Path) -> None:
    layout, file = make_cluster(place / ("long" * 20))
    directory = layout.socket_dir(file, "n1")
    try:
        assert directory.is_dir()
        assert len(str(directory / ".s.PGSQL.65535")) <= 107
        sandbox_layout.remove_cluster(layout)
        assert not directory.parent.exists()
    finally:
        sandbox_layout.remove_cluster(layout)
    layout, file = make_cluster(place / "short")
    assert layout.socket_dir(file, "n1") == layout.root / "n1" / "socket"


def test_short_socket_directory_is_recreated_after_reboot(place: Path) -> None:
    layout, file = make_cluster(place / ("long" * 20))
    assert file.socket_root is not None
    import shutil

    shutil.rmtree(file.socket_root)
    again = sandbox_layout.ensure_socket_directories(layout, file, None)
    try:
        assert layout.socket_dir(again, "n2").is_dir()
    finally:
        layout.save(again)
        sandbox_layout.remove_cluster(layout)


def test_requested_port_in_use_is_rejected() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert not is_port_free(port)
        with pytest.raises(HostEnvironmentError, match=f"--port {port}: the port is in use"):
            sandbox_layout.allocate_ports(("n1", "n2", "n3"), port)


def test_read_port_follows_write_port_if_free() -> None:
    spare = iter_free_ports(seed=1)
    port = next(p for p in iter_free_ports(seed=2) if is_port_free(p + 1))
    assert choose_proxy_ports(port, spare) == (port, port + 1)
    with socket.create_server(("127.0.0.1", port + 1)):
        write, read = choose_proxy_ports(port, spare)
        assert write == port
        assert read != port + 1


def test_free_ports_are_never_repeated() -> None:
    first = iter_free_ports(seed=3)
    drawn = [next(first) for _ in range(20)]
    assert len(set(drawn)) == 20
    assert set(drawn).isdisjoint(
        [port for port, _ in zip(iter_free_ports(seed=3, taken=drawn), range(20), strict=False)]
    )


def test_port_check_names_port_taken_since_creation(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    with (
        socket.create_server(("127.0.0.1", file.ports.nodes["n2"].postgres)),
        pytest.raises(HostEnvironmentError, match=r"\(ports\.nodes\.n2\.postgres in .*cluster\.json\) is in use"),
    ):
        prerequisites.check_ports(layout, file)


def test_directory_without_free_space_is_rejected(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prerequisites.check_directory(place / "a" / "b", 3, None)
    monkeypatch.setattr(prerequisites, "SPACE_PER_NODE_BYTES", 2**60)
    with pytest.raises(HostEnvironmentError, match="MB are free there, 3 nodes need"):
        prerequisites.check_directory(place, 3, None)


@pytest.mark.skipif("os.geteuid() != 0", reason="only root runs its servers as another user")
def test_directory_inaccessible_to_server_user_is_rejected(place: Path) -> None:
    os_user = prerequisites.find_server_user()
    prerequisites.check_directory(place / "a", 3, os_user)
    closed = place / "closed"
    closed.mkdir(mode=0o700)
    with pytest.raises(
        HostEnvironmentError, match=r"cannot enter .*closed: choose a directory that all users can enter"
    ):
        prerequisites.check_directory(closed / "a", 3, os_user)


def test_temporary_root_skips_inaccessible_directory(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import tempfile

    os_user = prerequisites.find_server_user()
    closed = place / "closed"
    closed.mkdir(mode=0o700 if os_user else 0o000)
    monkeypatch.setattr(tempfile, "tempdir", str(closed))
    root = prerequisites.make_temporary_root(3, os_user)
    try:
        assert not root.is_relative_to(closed)
    finally:
        root.rmdir()


def test_ports_come_from_configured_range(monkeypatch: pytest.MonkeyPatch) -> None:
    first = next(p for p in iter_free_ports(seed=4) if is_port_free(p + 1))
    monkeypatch.setenv("HOLDFAST_PORTS", f"{first}-{first + 1}")
    spare = iter_free_ports(seed=5)
    assert set(choose_proxy_ports(None, spare)) == {first, first + 1}
    with pytest.raises(HostEnvironmentError, match=r"not enough free ports between \d+ and \d+: .*HOLDFAST_PORTS"):
        next(spare)


@pytest.mark.parametrize("port_range", ["20000", "a-b", "30000-20000", "0-10", "60000-70000"])
def test_invalid_port_range_is_rejected(monkeypatch: pytest.MonkeyPatch, port_range: str) -> None:
    monkeypatch.setenv("HOLDFAST_PORTS", port_range)
    with pytest.raises(ConfigurationError, match=f"HOLDFAST_PORTS={port_range}: write it as FIRST-LAST"):
        next(iter_free_ports(seed=1))
