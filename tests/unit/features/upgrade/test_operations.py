"""``start``, ``abort`` and ``finish`` of an upgrade with a second cluster, on modelled clusters."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.cluster_move import read_move
from holdfast.api.procedure.runner import list_procedures, read_procedure
from holdfast.api.procedure.types import ProcedureKind
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.core.model.sizing import SizedParameter
from holdfast.features.cdc.types import LOGICAL_SLOTS_DCS_KEY, SlotRegistry
from holdfast.features.upgrade import operations, preflight
from holdfast.features.upgrade.preflight import UpgradeRefusedError
from holdfast.features.upgrade.types import Refusal
from holdfast.postgres.installation import Installation
from holdfast_lab.memory_dcs import DcsFault
from tests.support.features.upgrade.model import FEED, OWN_SLOT, SERVER, SETTINGS, ModelServer, ModelUpgrade
from tests.support.procedures.cluster import Reply, both
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated

Change = Callable[[ModelUpgrade], object]
RULE = "host all all 10.0.0.0/8 scram-sha-256"
SECRET_HBA = "\n# postgres.hba\nhost all all all ldap ldapbindpasswd=x"
ORDERS = Refusal("table orders has no key", "add one")


def change_server(pair: ModelUpgrade, **changes: Any) -> None:
    pair.old.facts = replace(pair.old.facts, **changes)


def change_database(pair: ModelUpgrade, **changes: Any) -> None:
    pair.old.database = replace(pair.old.database, **changes)


def set_free_space(pair: ModelUpgrade, free_bytes: int) -> None:
    pair.target.nodes["n2"].report["health"] = NodeHealth(data_space=DiskSpace(free_bytes, 10_000, ""))


def add_moved_proxy(pair: ModelUpgrade) -> None:
    client = pair.source.client
    client.topology = replace(client.topology, proxies=(replace(client.topology.proxies[0], home_cluster="first"),))


def assert_ended(pair: ModelUpgrade, active: ModelServer) -> None:
    """Check that ``active`` serves without any object of the upgrade, and that the other cluster cannot."""
    cluster = pair.source if active is pair.old else pair.target
    assert (active.is_writable, active.other.is_writable) == (True, False)
    assert (active.slots, active.origin, active.admits_copy, cluster.config.hba) == ([], None, False, ())
    assert active is pair.new or active.fence is None
    assert pair.move is None or (pair.move.active, pair.move.is_final) == (cluster.name, True)
    assert set(pair.ended) == {"main", "next"} - {cluster.name}
    assert (pair.source.has_procedure(), pair.host.has_files) == (False, False)
    pair.commit()


@at_every_change(Fault.KILLED, stride=13)
async def test_killed_start_is_continued(interruption: Interruption, tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    await interruption.run(pair.start())
    record = (await pair.start()).record
    pair.assert_settled("main")
    assert not pair.old.admits_copy
    assert pair.source.config.hba == pair.target.config.hba == ("host all holdfast_upgrade all scram-sha-256",)
    assert record.data["notices"] == ["update an extension"]
    assert (record.is_waiting, record.resume_command) == (True, "holdfast upgrade major cutover")


@simulated
async def test_repeated_start_announces_the_cutover_unless_a_later_command_has_run() -> None:
    pair = ModelUpgrade()
    for before, after in (("start", "cutover"), ("finish", "finish")):
        async with operations.open_upgrade(pair.source.client, print, dry_run=False) as procedure:
            await procedure.update(resume_command=f"{operations.COMMAND} {before}")
        assert (await pair.start()).record.resume_command == f"{operations.COMMAND} {after}"


@at_every_change(Fault.RESPONSE_LOST, stride=11)
async def test_failed_start_is_aborted(interruption: Interruption, tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    await interruption.run(pair.start())
    if pair.source.has_procedure():
        await pair.abort()
        assert_ended(pair, pair.old)
    assert await read_move(pair.source.client) is None


@at_every_change(Fault.KILLED, Fault.REFUSED, stride=5)
async def test_interrupted_abort_is_completed(interruption: Interruption) -> None:
    pair = ModelUpgrade()
    if not await interruption.run(pair.abort()) and pair.source.has_procedure():
        await pair.abort()
    assert_ended(pair, pair.old)


@pytest.mark.parametrize("is_rolled_back", [False, True])
@at_every_change(Fault.KILLED, stride=3)
async def test_interrupted_finish_is_completed_or_rolled_back(interruption: Interruption, is_rolled_back: bool) -> None:
    pair = ModelUpgrade()
    await pair.switch("next")
    await interruption.run(pair.finish())
    if is_rolled_back and pair.move is not None and not pair.move.is_final:
        await pair.switch("main")
        await pair.abort(dry_run=True)
        await pair.abort()
        assert_ended(pair, pair.old)
        return
    if pair.source.has_procedure():
        (status,) = await list_procedures(pair.source.client)
        assert status.abort_command is None or (pair.move and not pair.move.is_final)
        pair.old.slots.append(FEED if pair.move and pair.move.is_final else OWN_SLOT)  # too late to matter
        await pair.finish()
    assert_ended(pair, pair.new)
    assert await read_move(pair.target.client) is None


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda p: change_server(p, settings=SETTINGS | {"wal_level": "replica"}), "wal_level"),
        (lambda p: change_server(p, settings=SETTINGS | {"server_version_num": "180000"}), "not newer"),
        (lambda p: change_server(p, hba=SECRET_HBA), "password"),
        (lambda p: change_server(p, tablespaces=("/usr",)), "/usr is not empty"),
        (lambda p: change_server(p, tablespaces=("/nonexistent/space",)), "cannot be written"),
        (lambda p: change_server(p, size_bytes=2**60), "MiB free"),
        (lambda p: change_database(p, materialized_views=("totals",)), "totals"),
        (lambda p: change_database(p, extensions=("postgis",)), "postgis"),
        (lambda p: p.old.refusals.append(ORDERS), "orders"),
        (lambda p: p.old.untrusted_code.append(ORDERS), "orders"),
        (lambda p: setattr(p.source.nodes["n2"], "is_agent_up", False), "node n2"),
        (lambda p: p.source.nodes["n2"].config.update(pending_restart=("wal_level",)), "node n2"),
        (add_moved_proxy, "cluster first"),
        (lambda p: setattr(p.host, "conversion_error", PostgresError("type abstime")), "abstime"),
        (lambda p: setattr(p.host, "conversion_error", ConfigurationError("no programs")), "no programs"),
        (lambda p: setattr(p.target.client, "name", "main"), "named main"),
        (lambda p: p.target.create(), "already exists"),
        (lambda p: p.target.dcs.set_fault(DcsFault.REFUSED), "DCS"),
        (lambda p: setattr(p.target.nodes["n2"], "is_agent_up", False), "agent of n2"),
        (lambda p: p.target.nodes["n2"].report.update(system_identifier="1"), "n2 has data"),
        (lambda p: set_free_space(p, 1199), "node n2"),
        (lambda p: p.proxy.update(problem="cannot reach etcd"), "upgrade_config_file"),
    ],
)
@simulated
async def test_preflight_names_the_one_problem_and_changes_nothing(change: Change, fact: str, tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    change(pair)
    with pytest.raises(UpgradeRefusedError) as refusal:
        await pair.start()
    assert [fact in str(entry) for entry in refusal.value.refusals] == [True]
    assert (pair.old.fence, pair.source.has_procedure(), pair.host.has_files) == (None, False, False)
    assert await read_move(pair.source.client) is None


@pytest.mark.parametrize(
    ("change", "notice"),
    [
        (lambda p: set_free_space(p, 1200), None),
        (both(lambda p: set_free_space(p, 0), lambda p: change_server(p, tablespaces=(str(p.host.work_dir),))), None),
        (lambda p: change_database(p, materialized_views=("totals",)), None),
        (lambda p: p.source.nodes["n2"].config.update(pending_restart=("work_mem",)), None),
        (lambda p: p.proxy.update(problem="cannot reach etcd"), None),
        (lambda p: change_server(p, configured=dict.fromkeys(("a.b", "work_mem", "old"), ("1", ""))), "parameter old"),
        (lambda p: change_server(p, settings=SETTINGS | {"archive_mode": "on"}), "archive_mode"),
        (lambda p: change_server(p, hba=f"\n# postgres.hba\n{RULE}"), "postgres.hba"),
        (lambda p: change_database(p, text_search_repairs=("REINDEX INDEX i",)), "REINDEX"),
    ],
)
@simulated
async def test_dry_run_has_notices_and_writes_nothing(change: Change, notice: str | None, tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    change(pair)
    revision = pair.source.dcs.backend.revision
    procedure = await pair.start(dry_run=True, allows_views=True)
    assert [str(notice) in line for line in procedure.data["notices"]] == [True] * bool(notice)
    plan = operations.read_plan(procedure.record)
    assert (plan.source_major, plan.target_major, plan.databases, len(plan.upgrade_id)) == (15, 18, ("app",), 8)
    assert (pair.source.dcs.backend.revision, pair.old.fence) == (revision, None)


@simulated
async def test_local_target_needs_space_for_each_node_but_no_agents_for_a_dry_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    monkeypatch.setattr(preflight, "get_free_bytes", lambda path: 1200)
    with refused("MiB free"):
        await pair.start(is_local=True)
    await pair.start(dry_run=True)
    monkeypatch.setattr(preflight, "get_free_bytes", lambda path: 2400)
    pair.target.nodes["n2"].is_agent_up = False
    await pair.start(dry_run=True, is_local=True)
    with lasting(30), refused("agent of n2"):
        await pair.start(is_local=True)


@simulated
async def test_start_is_refused_in_a_pair_of_regions_and_names_an_unusable_file(tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    pair.host.conversion_error = PermissionError(13, "Permission denied", "/work")
    with refused("/work", "Permission denied", error=HostEnvironmentError):
        await pair.start()
    with refused("no major upgrade"):
        await pair.abort()
    pair.source.change_state(region=Region(0, 0, "dr", "dr-id", ()))
    with refused("region dr"):
        await pair.start()


@pytest.mark.parametrize(("major", "origins"), [(17, {}), (18, {"max_active_replication_origins": "9"})])
@simulated
async def test_target_gets_the_settings_of_the_source(major: int, origins: dict[str, str], tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    pair.host.new = Installation(Path("/new"), (major, 1), "setting")
    pair.host.installed = replace(pair.host.installed, parameters=frozenset({"work_mem", "shared_buffers"}))
    values = dict.fromkeys(("work_mem", "shared_buffers", "removed"), ("8MB", "holdfast.conf"))
    change_server(pair, configured=values, hba=f"\n# postgres.hba\n{RULE}")
    pair.source.nodes["n1"].config["sized_parameters"] = (SizedParameter("shared_buffers", "8MB", ""),)
    pair.source.set_config({"work_mem": "8MB"}, "local all all peer")
    pair.source.set_policy(drain_timeout_s=7)
    await pair.start()
    assert pair.target.config.parameters == {"wal_level": "logical", "work_mem": "8MB", **origins}
    assert pair.target.config.hba[1:] == ("local all all peer", RULE)
    assert (await pair.target.client.read_policy()).drain_timeout_s == 7
    assert pair.host.timeline == 21
    await pair.switch("next")


@pytest.mark.parametrize(
    ("step", "change", "fact"),
    [
        (1, lambda p: p.old.refusals.append(ORDERS), "orders"),
        (2, lambda p: change_server(p, hba=SECRET_HBA), "password"),
        (3, lambda p: p.old.refusals.append(ORDERS), "orders"),
        (5, lambda p: p.target.dcs.store(p.target.keys.proxy_address("p1"), None), "next has no proxy"),
        (7, lambda p: setattr(p.new, "differing_scans", 3), "differ"),
        (7, both(lambda p: p.old.slots.clear(), lambda p: setattr(p.new, "lag_s", 3)), "lost the slot"),
    ],
)
@simulated
async def test_problem_after_the_preflight_fails_its_step(step: int, change: Change, fact: str, tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    pair.source.on_line(f"step {step} ", lambda: change(pair))
    with refused(fact):
        await pair.start()
    (status,) = await list_procedures(pair.source.client)
    assert (status.state, status.activity[:6]) == ("failed", f"step {step}")
    with refused("major start"):
        await pair.finish()


@simulated
async def test_copy_shows_its_progress_and_ends_with_the_primary(tmp_path: Path) -> None:
    def fail() -> None:
        raise PostgresError("the slot is lost")

    pair = ModelUpgrade(tmp_path, is_started=False)
    pair.host.copy_s = 1000
    pair.source.later(3, pair.old.hooks.update, {"follow_copy": fail})
    with lasting(4, 0.1), refused("the slot is lost"):
        await pair.start()
    assert pair.source.has_shown("50 %")
    assert await pair.abort(dry_run=True) == await pair.abort() == ["copy", "publish"]


@simulated
async def test_start_restarts_the_first_agent_and_waits_for_standbys_and_slots(tmp_path: Path) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    first, second = pair.target.nodes.values()
    first.report = {"cluster_id": None, "alarm": "unknown data", "replicas": ()}
    first.routes["POST /restart-agent"] = both(lambda node, body: node.report.clear(), lambda node, body: Reply())
    second.report = {"streaming": False, "progress": "cloning"}
    pair.target.later(3, second.report.clear)
    pair.new.slots = [replace(OWN_SLOT, not_ready_on={"n2": "it is down"})]
    with lasting(123, 2):
        await pair.start()
    assert pair.target.requests == [("n1", "/restart-agent", {"dry_run": False})]
    assert pair.source.has_shown("n1: waiting for the agent", "n2: cloning")
    assert pair.source.has_shown("n1: primary", "n2: cloning")
    assert pair.source.has_shown("warning", "n2 of next")


@pytest.mark.parametrize("error", [None, BackupError("no space"), ConfigurationError("no space")])
@simulated
async def test_failed_backup_of_the_target_is_a_notice(
    error: Exception | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = ModelUpgrade(tmp_path, is_started=False)
    pair.host.backup.repository = "/backups"
    monkeypatch.setattr(operations, "create_backup", create_backup := AsyncMock(side_effect=error))
    notices = (await pair.start()).data["notices"]
    assert create_backup.call_args.args[:2] == (pair.target.client, "full")
    assert ["no space" in notice for notice in notices] == [False] + [True] * bool(error)


async def end(pair: ModelUpgrade, command: str, **options: bool) -> None:
    await (pair.finish(**options) if command == "finish" else pair.abort(**options))


def change_roles(server: ModelServer) -> None:
    server.roles = {"altered in both": "2", "altered": "2", "created": "1"}
    server.recorded_roles = dict.fromkeys(("altered in both", "dropped in both", "altered", "dropped"), "1")
    server.other.roles = {"altered in both": "2", "altered": "1", "dropped": "1", "of the active cluster": "1"}


@pytest.mark.parametrize(
    ("change", "option", "fact"),
    [
        (lambda s: s.slots.append(FEED), "lose_slots", "(feed)"),
        (lambda s: setattr(s, "large_objects", "2"), "lose_changes", "large objects in database app"),
        (lambda s: s.unreplicated_databases.append("template1"), "lose_changes", "template1"),
        (lambda s: s.roles.update({"role alice": "1"}), "lose_changes", "role alice"),
        (change_roles, "lose_changes", ": altered; created; dropped. "),
    ],
)
@pytest.mark.parametrize("command", ["finish", "abort"])
@simulated
async def test_inactive_cluster_with_own_changes_is_given_up_only_by_their_option(
    command: str, change: Callable[[ModelServer], object], option: str, fact: str
) -> None:
    pair = ModelUpgrade()
    await pair.switch("next")
    if command == "abort":
        await pair.switch("main")
    inactive = pair.old if command == "finish" else pair.new
    before = pair.move
    await end(pair, command, dry_run=True)
    change(inactive)
    with refused(fact, f"--{option.replace('_', '-')}"):
        await end(pair, command, **{"lose_changes": True, "lose_slots": True, option: False})
    assert (pair.move, pair.ended) == (before, [])
    await end(pair, command, **{option: True})
    assert_ended(pair, inactive.other)
    assert inactive.origin is None


@pytest.mark.parametrize("command", ["finish", "abort"])
@simulated
async def test_lost_inactive_cluster_needs_both_options_and_is_left_as_it_is(command: str) -> None:
    pair = ModelUpgrade()
    await pair.switch("next")
    if command == "abort":
        await pair.switch("main")
    lost, inactive = (pair.source, pair.old) if command == "finish" else (pair.target, pair.new)
    lost.nodes["n1"].is_running = False
    if command == "finish":  # otherwise, the slots are unknown
        registry = SlotRegistry(slot_ids={"feed": WalPosition(1, Lsn(0))})
        lost.dcs.store(lost.keys.build(LOGICAL_SLOTS_DCS_KEY), registry.to_json())
    with refused(lost.name, "--lose-slots"):
        await end(pair, command, lose_changes=True)
    with lasting(30), refused(lost.name, "--lose-changes"):
        await end(pair, command, lose_slots=True)
    with lasting(0):
        await end(pair, command, lose_slots=True, lose_changes=True)
    assert_ended(pair, inactive.other)
    assert pair.source.has_shown("leaving", lost.name)


@pytest.mark.parametrize(
    ("command", "active", "switch_timeout_ms", "fact"),
    [
        ("finish", "main", 0, "cutover"),
        ("abort", "next", 0, "rollback"),
        ("finish", "next", 1, "not ended"),
        ("abort", "main", 1, "not ended"),
    ],
)
@simulated
async def test_active_cluster_is_never_given_up(command: str, active: str, switch_timeout_ms: int, fact: str) -> None:
    pair = ModelUpgrade()
    pair.set_move(ClusterMove("main", "next", active, generation=2, switch_timeout_ms=switch_timeout_ms))
    before = await read_procedure(pair.source.client, ProcedureKind.UPGRADE)
    with refused(fact):
        await end(pair, command, lose_slots=True, lose_changes=True)
    assert await read_procedure(pair.source.client, ProcedureKind.UPGRADE) == before


@simulated
async def test_failed_abort_can_only_be_continued() -> None:
    pair = ModelUpgrade()
    pair.source.on_line("undoing: publish", lambda: setattr(pair.source.nodes["n1"], "is_running", False))
    with refused("no primary"):
        await pair.abort()
    with refused("major abort"):
        await pair.finish()


@pytest.mark.parametrize(
    ("named", "installed", "expected"),
    [
        (None, {"/old": 15, "/system": 15}, "/old"),
        (None, {"/old": 16, "/system": 15}, "/system"),
        (None, {"/system": 15}, "/system"),
        (None, {"/old": 16}, None),
        ("/named", {"/old": 15, "/named": 15}, "/named"),
        ("/named", {"/system": 15, "/named": 16}, None),
        ("/named", {"/system": 15}, None),
    ],
)
def test_old_programs_are_the_named_ones_or_those_of_the_source_or_the_system(
    monkeypatch: pytest.MonkeyPatch, named: str | None, installed: dict[str, int], expected: str | None
) -> None:
    found = {Path(path): Installation(Path(path), (major, 1), "") for path, major in installed.items()}
    system = [found.get(Path("/system"), ConfigurationError("none"))]
    monkeypatch.setattr(preflight, "inspect_bin_dir", lambda path, source: found.get(path, "absent"))
    monkeypatch.setattr(preflight, "find_default_installation", Mock(side_effect=system))
    monkeypatch.setattr(preflight, "ensure_readable", lambda user, installation, copies: installation)
    with nullcontext() if expected else refused(named or "/old", "--source-bin-dir"):
        assert str(preflight.find_old_installation(Mock(), SERVER, Path(named) if named else None).bin_dir) == expected
