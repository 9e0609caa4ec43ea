"""The adoption and the release of two plain servers, with an interruption after every step.

The primary ``a`` has Debian's layout, and the standby ``b`` has the files of a paused Patroni.
"""

import asyncio
import itertools
import json
import subprocess
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
import tomlkit

from holdfast.agent.persistent_state import RELEASED_FILE, STATE_FILE
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import ClusterState, Member, NodeRecord, Quorum, Region
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.adopt.adopt import plan_adoption
from holdfast.features.adopt.queries import open_server
from holdfast.features.adopt.release import plan_release
from holdfast.features.adopt.types import Plan
from holdfast.postgres.config import REPLICATION_ROLE, get_slot_name
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import PATRONI_FILE
from holdfast.postgres.session import APPLICATION_NAME
from holdfast.postgres.wal.retention import REWIND_SLOT
from holdfast.system.files import make_directory, write_durably
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

KEYS = DcsKeys("main")
HBA = ["local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
SLOTS = "SELECT slot_name::text FROM pg_replication_slots ORDER BY 1"
IDENTITY = "SELECT pg_postmaster_start_time(), current_setting('work_mem'), current_setting('max_connections')"


class Hosts:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.dcs = MemoryDcs("main")
        self.user = lab.server("a").instance.user
        self.etc = lab.root / "a" / "etc"

    async def run(self, program: str, *arguments: object) -> None:
        command = [self.lab.installation.get_program_path(program), *map(str, arguments)]
        ids: dict[str, Any] = {} if self.user is None else {"user": self.user.uid, "group": self.user.gid}
        await asyncio.to_thread(subprocess.check_call, command, stdout=subprocess.DEVNULL, cwd="/", **ids)

    def _prepare_host(self, node: str) -> str:
        """Write the agent's file, and return the server's settings."""
        postgres = self.lab.settings_of(node)
        for directory in (self.lab.root / node, postgres.socket_dir):
            make_directory(directory, self.user)
        names = ("data_dir", "socket_dir", "superuser_password_file", "replication_password_file")
        document = {
            "cluster": {"nodes": ["a", "b"], "witnesses": ["w"]},
            "node": {"name": node, "state_dir": str(self.lab.root / node / "state")},
            "postgres": {"port": postgres.port, "bin_dir": str(self.lab.installation.bin_dir)}
            | {name: str(getattr(postgres, name)) for name in names},
            "api": {"port": 1, "token_file": str(postgres.superuser_password_file)},
            "dcs": {"endpoints": ["http://127.0.0.1:1"]},
        }
        (self.lab.root / node / "agent.toml").write_text(f"# a comment\n{tomlkit.dumps(document)}")
        return (
            f"port = {postgres.port}\nunix_socket_directories = '{postgres.socket_dir}'\n"
            "listen_addresses = '127.0.0.1'\nshared_buffers = 16MB\nfsync = off\nwal_init_zero = off\n"
        )

    async def start(self) -> None:
        lab = self.lab
        own = {node: self._prepare_host(node) for node in "ab"}
        a, b = lab.data_dir("a"), lab.data_dir("b")
        await self.run(
            "initdb", "-D", a, "-U", "postgres", "--no-sync", "--no-locale", "-EUTF8", "--wal-segsize=1", "-A", "trust"
        )
        make_directory(self.etc, self.user)
        for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
            (a / name).unlink()
        locations = (
            f"data_directory = '{a}'\nhba_file = '{self.etc}/pg_hba.conf'\nident_file = '{self.etc}/pg_ident.conf'"
        )
        files = {"postgresql.conf": f"{own['a']}{locations}\ninclude 'tuning.conf'", "tuning.conf": "work_mem = 5MB"}
        files |= {"pg_hba.conf": "\n".join(HBA), "pg_ident.conf": "# maps", "start.conf": "# auto or manual\nauto"}
        for name, text in files.items():
            write_durably(self.etc / name, f"{text}\n", self.user)
        await self.run("pg_ctl", "start", "-D", self.etc, "-l", a.parent / "log", "-o", "-c max_connections=40")
        port = lab.settings_of("a").port
        options = "-h", "127.0.0.1", "-p", port, "-U", "postgres", "--no-sync", "-c", "fast", "-R", "-C", "-S", "old"
        await self.run("pg_basebackup", "-D", b, *options)
        files = {"postgresql.conf": f"{own['b']}max_connections = 45\nwork_mem = 6MB", "pg_hba.conf": "\n".join(HBA)}
        for name, text in (
            files | {"pg_ident.conf": "", PATRONI_FILE: json.dumps({"pause": True, "slots": {"kept": {}}})}
        ).items():
            write_durably(b / name, f"{text}\n", self.user)
        await self.run("pg_ctl", "start", "-D", b, "-l", b.parent / "log")
        await lab.execute("b", "SELECT pg_create_physical_replication_slot(unnest(ARRAY['a', 'kept']))")
        await lab.until_rows("b", "SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'")

    def read_settings(self, node: str, **sections: dict[str, Any]) -> NodeSettings:
        settings = parse_settings((self.lab.root / node / "agent.toml").read_text(), NodeSettings, node)
        return settings.model_copy(update={s: getattr(settings, s).model_copy(update=v) for s, v in sections.items()})

    async def plan(self, command: str, node: str, steps: int = 0, **sections: dict[str, Any]) -> Plan:
        """Return the plan, after applying some of its steps."""
        settings = self.read_settings(node, **sections)
        async with open_server(settings) as server:
            if command == "adopt":
                plan = await plan_adoption(settings, self.lab.root / node / "agent.toml", server, self.dcs)
            else:
                plan = await plan_release(settings, server, self.dcs)
            for step in plan.steps[:steps]:
                assert plan.refusals == []
                await step.apply()
        return plan

    async def complete(self, command: str, node: str) -> Plan:
        """Run a command again and again, each time one step further. Commits continue. Return the first plan."""
        first = await self.plan(command, node)
        for steps in itertools.count(1):
            plan = await self.plan(command, node, steps)
            await self.lab.execute("a", "INSERT INTO items VALUES (1)")
            if steps >= len(plan.steps):
                return first
        raise AssertionError

    async def assert_refused(self, command: str, node: str, fact: str, **sections: dict[str, Any]) -> None:
        assert [fact in refusal for refusal in (await self.plan(command, node, 0, **sections)).refusals] == [True]

    async def read(self, key: str) -> bytes:
        entry = await self.dcs.get(key)
        assert entry is not None
        return entry.value


@pytest.fixture
async def hosts(installation: Installation) -> AsyncIterator[Hosts]:
    lab = Lab(installation)
    try:
        lab.server("b")
        hosts = Hosts(lab)
        await hosts.start()
        await lab.execute("a", "CREATE TABLE items (id int)")
        yield hosts
    finally:
        await lab.close()


def has(lines: list[str], *facts: str) -> bool:
    return any(all(fact in line for fact in facts) for line in lines)


async def test_servers_are_adopted_and_released_without_a_restart(hosts: Hosts) -> None:
    before = [await hosts.lab.execute(node, IDENTITY) for node in "ab"]
    await check_refusals_of_the_primary(hosts)
    await adopt_primary(hosts)
    await adopt_standby(hosts)
    state = await complete_adoption(hosts)
    await check_refusals_of_the_release(hosts, state)
    await release(hosts)
    assert [await hosts.lab.execute(node, IDENTITY) for node in "ab"] == before


async def check_refusals_of_the_primary(hosts: Hosts) -> None:
    lab = hosts.lab
    other = {"port": lab.settings_of("b").port, "socket_dir": lab.settings_of("b").socket_dir}
    for changes, fact in (
        (other, "uses"),
        ({"port": 1}, "could not connect"),
        ({"data_dir": hosts.etc}, "not a readable"),
    ):
        with pytest.raises(ConfigurationError, match=fact):
            await hosts.plan("adopt", "a", postgres=changes)
    await hosts.assert_refused("adopt", "b", "primary has not been adopted")
    await hosts.assert_refused("adopt", "a", "does not list a", cluster={"nodes": ("b", "c")})
    await hosts.assert_refused("adopt", "a", "does not listen", postgres={"host": "127.0.0.2"})
    async with await lab.connect("a", application_name=APPLICATION_NAME):
        await hosts.assert_refused("adopt", "a", "an agent is connected")
    await lab.until_rows(
        "a", f"SELECT 1 FROM pg_stat_activity WHERE application_name = '{APPLICATION_NAME}'", present=False
    )
    await lab.execute("a", "ALTER ROLE postgres PASSWORD 'another'")
    await hosts.assert_refused("adopt", "a", "another password")
    await lab.execute("a", "ALTER ROLE postgres PASSWORD NULL")
    plan = await hosts.plan("release", "a")
    assert (plan.steps, len(plan.notes)) == ([], 1)
    plan = await hosts.plan("adopt", "a", postgres={"hba": (HBA[0], "host all all ::1/128 md5")})
    assert [line.split("'")[1] for line in plan.overrides if "appended" in line] == ["host all all ::1/128 md5"]
    await hosts.plan("adopt", "a", 1)
    with pytest.raises(HoldfastError, match="another adoption"):
        await plan.steps[0].apply()


async def adopt_primary(hosts: Hosts) -> None:
    lab = hosts.lab
    plan = await hosts.complete("adopt", "a")
    assert (plan.role, has(plan.overrides, "any address"), has(plan.overrides, "synchronous_standby")) == (
        "primary",
        True,
        False,
    )
    assert has(plan.notes, "slot old is kept")
    assert await lab.execute("a", SLOTS) == sorted([(get_slot_name("b"),), (REWIND_SLOT,), ("old",)])
    assert (hosts.etc / "start.conf").read_text() == "# auto or manual\nmanual\n"
    for name in ("pg_hba.conf", "pg_ident.conf"):
        assert (hosts.etc / name).resolve() == lab.data_dir("a") / name
    merged = (lab.data_dir("a") / "postgresql.conf").read_text()
    assert ("work_mem = '5MB'" in merged, "max_connections = '40'" in merged, "hba_file" in merged) == (
        True,
        True,
        False,
    )
    assert (lab.data_dir("a") / "pg_ident.conf").read_text() == "# maps\n"
    assert (
        (lab.root / "a/data.holdfast/before-adoption/postgresql.conf").read_text().endswith("include 'tuning.conf'\n")
    )
    assert (lab.root / "a/agent.toml").read_text().startswith("# a comment")
    postgres = hosts.read_settings("a").postgres
    assert (postgres.hba, postgres.parameters, postgres.listen_addresses) == (tuple(HBA), {}, ())
    await hosts.assert_refused("adopt", "a", "b is not adopted")


async def adopt_standby(hosts: Hosts) -> None:
    lab = hosts.lab
    plan = await hosts.complete("adopt", "b")
    assert (plan.role, [note.split()[2] for note in plan.notes]) == ("standby", ["kept"])
    assert await lab.execute("a", SLOTS) == sorted([(get_slot_name("b"),), (REWIND_SLOT,)])
    assert await lab.execute("b", SLOTS) == [("kept",)]
    assert not (lab.data_dir("b") / PATRONI_FILE).exists()
    assert hosts.read_settings("b").postgres.parameters == {"max_connections": "45"}
    plan = await hosts.plan("adopt", "b")
    assert (plan.steps, plan.refusals) == ([], [])


async def complete_adoption(hosts: Hosts) -> ClusterState:
    lab, dcs = hosts.lab, hosts.dcs
    await dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"nodes": {"b": {"promotable": False}}}).to_json())
    await hosts.assert_refused("adopt", "a", "no standby is promotable")
    await dcs.delete(KEYS.policy)
    assert has((await hosts.complete("adopt", "a")).overrides, "synchronous_standby_names", "ANY 1")
    state = ClusterState.from_json(await hosts.read(KEYS.cluster_state))
    a, b = [NodeRecord.from_json(await hosts.read(KEYS.address(node))) for node in "ab"]
    assert (a.epoch, b.postgres_port) == (0, lab.settings_of("b").port)
    assert (state.leader, state.committed.quorum, state.epoch) == (a.member, Quorum(frozenset({b.member}), 1), 1)
    assert (state.voters, state.witnesses) == (("a", "b", "w"), ("w",))
    senders = await lab.execute("a", "SELECT application_name, usename::text, sync_state FROM pg_stat_replication")
    assert senders == [(str(b.member), REPLICATION_ROLE, "quorum")]
    assert "0.0.0.0/0" not in (lab.data_dir("a") / "pg_hba.conf").read_text()
    assert ClusterConfig.from_json(await hosts.read(KEYS.config)).parameters["max_connections"] == "40"
    assert [(event.kind, event.detail["is_adopted"]) for event in await dcs.read_events()] == [("epoch.serving", True)]
    assert not (await dcs.list(KEYS.build("adoption"))).entries
    assert (await hosts.plan("adopt", "a")).refusals == []
    await dcs.put(KEYS.cluster_state, replace(state, cluster_id="another").to_json())
    await hosts.assert_refused("adopt", "a", "already exists")
    await dcs.delete(KEYS.cluster_state)
    await hosts.assert_refused("adopt", "a", "dcs rebuild")
    return state


async def check_refusals_of_the_release(hosts: Hosts, state: ClusterState) -> None:
    dcs = hosts.dcs
    await dcs.put(KEYS.cluster_state, state.to_json())
    await hosts.assert_refused("release", "a", "not paused")
    await dcs.put(KEYS.policy, DEFAULT_POLICY.with_changes({"paused": True}).to_json())
    for node, changed, fact in (
        ("a", state.with_region(Region(0, 0, "dr", "", ())), "region dr"),
        ("a", state.open_epoch(), "failover"),
        ("b", replace(state, committed=replace(state.committed, leader=Member("b", "00000001"))), "failover"),
    ):
        await dcs.put(KEYS.cluster_state, changed.to_json())
        await hosts.assert_refused("release", node, fact)
    asynchronous = state.with_quorum(replace(state.committed.quorum, num_sync=0))
    async with await hosts.lab.connect("a", application_name=APPLICATION_NAME):
        for changed, count in ((state, 1), (replace(asynchronous, may_serve_alone=True), 1), (asynchronous, 2)):
            await dcs.put(KEYS.cluster_state, changed.to_json())
            assert len((await hosts.plan("release", "a")).refusals) == count
    query = f"SELECT 1 FROM pg_stat_activity WHERE application_name = '{APPLICATION_NAME}'"
    await hosts.lab.until_rows("a", query, present=False)


async def release(hosts: Hosts) -> None:
    lab = hosts.lab
    await lab.execute("a", f"SELECT pg_create_physical_replication_slot('{get_slot_name('c')}')")
    await lab.execute("b", f"SELECT pg_create_physical_replication_slot('{get_slot_name('a')}')")
    plans = [await hosts.complete("release", node) for node in "ab"]
    assert [(plan.role, has(plan.overrides, "asynchronous")) for plan in plans] == [
        ("primary", True),
        ("standby", False),
    ]
    assert [note.split()[2] for note in plans[0].notes if "is down" in note] == [get_slot_name("c")]
    assert await lab.execute("a", SLOTS) == [(get_slot_name("b"),), (get_slot_name("c"),)]
    assert await lab.execute("b", SLOTS) == [("kept",)]
    for node in "ab":
        assert await lab.execute(node, "SELECT current_setting('synchronous_standby_names')") == [("",)]
        assert await lab.execute(node, "SELECT setting FROM pg_file_settings WHERE name = 'restart_after_crash'") == []
        assert (lab.data_dir(node) / "pg_hba.conf").read_text().splitlines()[-1].split()[:3] == [
            "local",
            "all",
            "postgres",
        ]
        assert [(lab.root / node / "state" / name).exists() for name in (RELEASED_FILE, STATE_FILE)] == [True, False]
        assert [path.name for path in (lab.root / node).glob("data.holdfast/before-*")] == ["before-adoption.old"]
        assert (await hosts.plan("release", node)).steps == []
    assert ".holdfast" not in str(await lab.execute("b", "SHOW primary_conninfo"))
    await lab.execute("a", "INSERT INTO items VALUES (2)")
    await lab.until_rows("b", "SELECT 1 FROM items WHERE id = 2")
