"""The supervisor with real servers: etcd is stopped cleanly, and no PostgreSQL process is left behind."""

import json
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.dcs.etcd_gateway import build_tls_context
from holdfast.postgres.shared_memory import (
    SharedMemory,
    find_mapped_shared_memory,
    find_orphaned_shared_memory,
    remove_shared_memory,
)
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.configs import build_dcs_settings, write_configs
from holdfast_lab.sandbox.layout import ClusterLayout, ServerProgram, make_directories
from holdfast_lab.sandbox.ports import is_port_free, iter_free_ports
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants, find_postmaster, kill_postgres
from holdfast_lab.sandbox.servers import find_servers, make_plan
from holdfast_lab.sandbox.supervisor_plan import SupervisorPlan
from holdfast_lab.timeouts import LocalTimeouts
from lab.tests.unit.sandbox.test_layout import cluster_file
from tests.support.sandbox.fixtures import processes_below
from tests.support.sandbox.supervision import DEADLINE_S, Supervised, stand_in, until

pytestmark = pytest.mark.live


@pytest.fixture
def servers(place: Path) -> tuple[ServerProgram, ServerProgram]:
    return find_servers(place / "servers", prerequisites.find_server_user())


def call(dcs: DcsSettings, path: str, **body: str) -> Any:
    data = json.dumps(body).encode() if body else None
    with urllib.request.urlopen(dcs.endpoints[0] + path, data, timeout=60, context=build_tls_context(dcs)) as answer:
        return json.load(answer)


def is_etcd_healthy(dcs: DcsSettings) -> bool:
    try:
        return bool(call(dcs, "/health")["health"] == "true")
    except OSError, ValueError:
        return False


def test_etcd_keeps_data_across_supervisor_restart(place: Path, servers: tuple[ServerProgram, ServerProgram]) -> None:
    layout = ClusterLayout.from_directory(place / "cluster")
    file = replace(cluster_file(), postgresql=servers[0], etcd=servers[1])
    make_directories(layout, file, prerequisites.get_owner_ids(file.os_user))
    write_configs(layout, file)
    etcd = make_plan(layout, file, LocalTimeouts()).get_spec("etcd")
    assert etcd is not None
    supervised = Supervised(place, etcd)
    port, dcs = file.ports.etcd_client, build_dcs_settings(layout, file)
    for attempt in range(2):
        supervisor = supervised.start(ready=False)
        until(lambda: is_etcd_healthy(dcs), "etcd answers")
        if attempt == 0:
            call(dcs, "/v3/kv/put", key="a2V5", value="dmFsdWU=")
        assert call(dcs, "/v3/kv/range", key="a2V5")["kvs"][0]["value"] == "dmFsdWU="
        supervisor.terminate()
        assert supervisor.wait(DEADLINE_S) == 0
        assert processes_below(place) == []
        assert is_port_free(port)


class Postgres:
    """A standalone PostgreSQL server without an agent."""

    def __init__(self, place: Path, bin_dir: str) -> None:
        self.data_dir = place / "n1" / "data"
        self.port = next(iter_free_ports(seed=hash(str(place))))
        owner = prerequisites.get_owner_ids(prerequisites.find_server_user())
        self.data_dir.parent.mkdir()
        if owner:
            import os

            os.chown(self.data_dir.parent, *owner)
        self._as = {"user": owner[0], "group": owner[1], "extra_groups": []} if owner else {}
        initdb = [f"{bin_dir}/initdb", "-D", str(self.data_dir), "-U", "postgres", "--auth=trust", "--no-sync"]
        subprocess.run(initdb, check=True, capture_output=True, cwd="/", **self._as)  # type: ignore[call-overload]
        self.start(bin_dir)

    def start(self, bin_dir: str) -> None:
        """Start the server in its own session, as if its agent had died."""
        command = [f"{bin_dir}/postgres", "-D", str(self.data_dir), "-p", str(self.port)]
        command += ["-c", "listen_addresses=127.0.0.1", "-c", f"unix_socket_directories={self.data_dir.parent}"]
        self.child = subprocess.Popen(command, stdout=-3, stderr=-3, cwd="/", start_new_session=True, **self._as)  # type: ignore[call-overload]
        until(self._serves, "PostgreSQL serves")

    def _serves(self) -> bool:
        path = self.data_dir / "postmaster.pid"
        return path.exists() and path.read_text().endswith("ready   \n")


@pytest.fixture
def postgres(place: Path, servers: tuple[ServerProgram, ServerProgram]) -> Iterator[Postgres]:
    server = Postgres(place, servers[0].path)
    yield server
    shared = find_mapped_shared_memory(server.child.pid, *find_descendants(server.child.pid))
    if find_postmaster(server.data_dir):
        kill_postgres(server.data_dir)
    server.child.wait(DEADLINE_S)
    remove_shared_memory(shared)


def test_kill_postgres_kills_postmaster_and_all_children(place: Path, postgres: Postgres) -> None:
    postmaster = find_postmaster(postgres.data_dir)
    assert postmaster is not None
    children = [c for c in map(ProcessHandle.from_pid, find_descendants(postmaster.pid)) if c is not None]
    assert len(children) >= 3
    assert kill_postgres(postgres.data_dir) > 3  # autovacuum workers vary
    assert postgres.child.wait(DEADLINE_S) == -signal.SIGKILL
    for child in children:
        assert child.wait(DEADLINE_S)
    assert find_postmaster(postgres.data_dir) is None
    assert kill_postgres(postgres.data_dir) == 0


def test_stale_pid_in_lock_file_is_ignored(place: Path) -> None:
    unrelated = subprocess.Popen(["sleep", "1000"], cwd="/")
    try:
        (place / "postmaster.pid").write_text(f"{unrelated.pid}\n{place}\n")
        assert find_postmaster(place) is None
        assert kill_postgres(place) == 0
        assert unrelated.poll() is None
    finally:
        unrelated.kill()
        unrelated.wait(DEADLINE_S)


def segments() -> set[int]:
    return {int(line.split()[1]) for line in Path("/proc/sysvipc/shm").read_text().splitlines()[1:]}


def test_shared_memory_of_killed_server_is_found_and_removed(place: Path, postgres: Postgres) -> None:
    shared = find_mapped_shared_memory(postgres.child.pid, *find_descendants(postgres.child.pid))
    assert find_orphaned_shared_memory(postgres.data_dir) == SharedMemory(), "it is in use"
    kill_postgres(postgres.data_dir)
    postgres.child.wait(DEADLINE_S)
    until(lambda: find_orphaned_shared_memory(postgres.data_dir) == shared, "the last of its processes has ended")
    left = find_orphaned_shared_memory(postgres.data_dir)
    assert left.segments <= segments()
    assert all(file.exists() for file in left.files)
    remove_shared_memory(left)
    assert not left.segments & segments()
    assert not any(file.exists() for file in left.files)
    assert find_orphaned_shared_memory(postgres.data_dir) == SharedMemory()


@pytest.mark.parametrize("remove", [False, True])
def test_supervisor_stops_postgresql_of_dead_agent(place: Path, postgres: Postgres, remove: bool) -> None:
    agent = replace(stand_in(place, "n1"), data_dir=str(postgres.data_dir))
    supervised = Supervised(place, agent)
    shared = find_mapped_shared_memory(postgres.child.pid, *find_descendants(postgres.child.pid))
    assert shared.files
    assert shared.segments
    supervisor = supervised.start(*(["--tied", "--remove"] if remove else []))
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0
    # With --remove the server is killed; otherwise it gets a fast shutdown.
    assert postgres.child.wait(DEADLINE_S) == (-signal.SIGKILL if remove else 0)
    assert processes_below(place) == []
    assert not any(file.exists() for file in shared.files)
    until(lambda: not shared.segments & segments(), "its segment is gone")


def test_supervisor_plan_round_trips_through_json(place: Path, servers: tuple[ServerProgram, ServerProgram]) -> None:
    file = replace(cluster_file(), postgresql=servers[0], etcd=servers[1])
    plan = make_plan(ClusterLayout.from_directory(place), file, LocalTimeouts())
    (place / "plan.json").write_text(plan.to_json())
    assert SupervisorPlan.load(place / "plan.json") == plan
    assert [s.name for s in plan.processes] == ["etcd", "n1", "n2", "n3", "proxy"]
    assert [s.name for s in plan.processes if "--bootstrap" in s.extra] == ["n1"]
    complete = make_plan(ClusterLayout.from_directory(place), replace(file, complete=True), LocalTimeouts())
    assert not any(s.extra for s in complete.processes)
