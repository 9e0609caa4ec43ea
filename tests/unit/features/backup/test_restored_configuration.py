"""The parameters, HBA rules and policy that a restored cluster takes from its source."""

from typing import Any

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import ClusterSettings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.features.backup.portable_settings import find_rejected
from holdfast.features.backup.restored_configuration import ConfigurationInstaller, adapt_policy, convert_backup_files
from holdfast.postgres.config import DEFAULTS
from holdfast.postgres.config_files import ConfigReader, ServerFiles
from tests.support.features.backup.simulation import START_S, UNUSABLE, Simulation, simulation

__all__ = ["simulation"]

GENERAL = "host all all all scram-sha-256"
STAFF = "host all +staff all md5"
LDAP = 'host all +staff all ldap ldapbasedn="dc=example" "ldapbindpasswd=hunter2"'
REJECTION = "host all +staff all reject"
PREPARED = "max_prepared_transactions"


async def test_exactly_the_bad_items_are_rejected_with_few_trials() -> None:
    trials = []

    async def find_error(items: list[int]) -> str | None:
        trials.append(items)
        if 1 in items and 4 not in items:
            return "needs a later one"
        return next((f"bad {item}" for item in items if item < 0), None)

    assert await find_rejected([1, -2, 3, 4, -5], find_error) == {-2: "bad -2", -5: "bad -5"}
    for items, count in (([2, 3], 1), ([*range(10, 73), -1], 16)):
        trials.clear()
        await find_rejected(items, find_error)
        assert len(trials) == count


async def test_error_that_no_item_causes_rejects_none() -> None:
    async def find_error(items: list[int]) -> str:
        return "no memory"

    assert await find_rejected([1, 2], find_error) == {}


@pytest.mark.parametrize(
    ("nodes", "changes", "omitted"),
    [
        ("n1 b c", {"ramp_window_s": 7, "synchronous_node_count": 1, "nodes": {"b": {"priority": 5}}}, set()),
        ("n1 b c", {"paused": True, "nodes": {"b": {"zone": "x"}, "e": {"readable": False}}}, {"paused", "e.readable"}),
        ("n1 b c", {"synchronous_node_count": 2}, {"synchronous_node_count"}),
        ("n1 b c", {"nodes": {"b": {"promotable": False}}}, {"b.promotable"}),
        ("n1 b c d", {"synchronous_node_count": 2, "nodes": {"b": {"promotable": False}}}, {"synchronous_node_count"}),
        ("n1 b c d", {"nodes": {"n1": {"promotable": False}, "b": {"promotable": False}}}, {"n1.promotable"}),
        ("", {"nodes": {"n1": {"priority": 5}, "b": {"priority": 5}}}, {"b.priority"}),
    ],
)
def test_policy_loses_only_what_does_not_fit_the_new_cluster(
    simulation: Simulation, nodes: str, changes: dict[str, Any], omitted: set[str]
) -> None:
    settings = simulation.read_node_settings().model_copy(update={"cluster": ClusterSettings(nodes=nodes.split())})
    source = Policy().with_changes(changes).get_non_default_values()
    adapted, texts = adapt_policy(Policy().with_changes(changes), settings)
    assert set(texts) == {f"{name} = {source[name]}" for name in omitted}
    assert adapted.get_non_default_values() == {n: v for n, v in source.items() if n not in {*omitted, "b.zone"}}


def test_files_of_an_agent_yield_the_parameters_that_the_operator_has_set() -> None:
    written = {**DEFAULTS, "wal_level": "replica", "port": "1", "max_connections": "400", "work_mem": "5MB"}
    converted = convert_backup_files(ServerFiles({"geqo": "off"}, parameters=written))
    assert converted == ServerFiles({"geqo": "off"}, parameters={"max_connections": "400", "work_mem": "5MB"})


async def install(
    simulation: Simulation,
    files: ServerFiles,
    previous: dict[str, str] | None = None,
    prepared_count: int = 0,
    **postgres: object,
) -> tuple[ServerFiles, list[str]]:
    """Return the operator's files with the cluster-wide parameters and rules, and the notes."""
    instance = simulation.build_instance(**postgres)
    instance.layout.prepare()
    instance.layout.data_dir.mkdir()
    installer = ConfigurationInstaller(instance, files)
    config = await installer.install(ClusterConfig(previous or {}), prepared_count)
    assert config.changed_at_ms in (0, 1000 * START_S)
    reader = ConfigReader(instance.layout.data_dir, lambda _: True)
    assert reader.read().parameters.items() >= (config.parameters | instance.settings.parameters).items()
    return reader.read(config.parameters, config.hba), installer.notes


@pytest.mark.parametrize(
    ("source", "expected", "notes"),
    [
        (
            ServerFiles({"a": "1"}, {"b": "2"}, {"c": "3", "port": "5432"}),
            ServerFiles({"a": "1"}, {"b": "2"}, {"c": "3"}),
            [],
        ),
        (ServerFiles({"max_connections": "50", "wal_level": "minimal"}), ServerFiles(), []),
        (
            ServerFiles({"archive_command": "cp"}, {"fsync": "off", "synchronous_commit": "off"}, {"port": "1"}),
            ServerFiles(),
            [": archive_command, fsync, port"],
        ),
        (ServerFiles(auto={"wal_level": "LOGICAL"}), ServerFiles(parameters={"wal_level": "logical"}), []),
        (
            ServerFiles({"a": UNUSABLE, "b": "2"}, {"shared_preload_libraries": f"x,{UNUSABLE},y"}, {"c": UNUSABLE}),
            ServerFiles({"b": "2"}, {"shared_preload_libraries": "x,y"}),
            ["parameter a ", "parameter c ", "parameter shared_preload_libraries "],
        ),
        (
            ServerFiles(ident=("map a b", "include lost", "included c d"), unreadable=("lost",)),
            ServerFiles(ident=("map a b", "included c d")),
            ["lost of the source"],
        ),
    ],
)
async def test_parameters_stay_in_their_layers_unless_they_do_not_fit_this_host(
    simulation: Simulation, source: ServerFiles, expected: ServerFiles, notes: list[str]
) -> None:
    installed, actual_notes = await install(simulation, source)
    assert installed == expected
    assert all(fragment in note for fragment, note in zip(notes, actual_notes, strict=True))


async def test_parameter_of_the_node_keeps_its_former_cluster_wide_value(simulation: Simulation) -> None:
    source = ServerFiles(auto={"d": "altered"}, parameters={"a": "source", "b": "source", "c": "own", "e": "source"})
    previous = {"a": "shared", "e": "outdated"}
    installed, (note,) = await install(simulation, source, previous, parameters=dict.fromkeys("abcd", "own"))
    assert installed == ServerFiles(auto=source.auto, parameters={"a": "shared", "e": "source"})
    assert note.endswith(" a, b")


@pytest.mark.parametrize(("limit", "is_raised"), [("1", True), ("2", False), ("1e1", False)])
async def test_server_has_room_for_the_open_prepared_transactions(
    simulation: Simulation, limit: str, is_raised: bool
) -> None:
    source = ServerFiles({PREPARED: "9", "geqo": "off"}, {PREPARED: limit})
    installed, _ = await install(simulation, source, prepared_count=2)
    assert installed == (ServerFiles({"geqo": "off"}, parameters={PREPARED: "2"}) if is_raised else source)


@pytest.mark.parametrize(
    ("source", "own", "expected", "notes"),
    [
        ((), (GENERAL,), (), []),
        ((STAFF,), (), (STAFF,), []),
        ((STAFF, f"{GENERAL}  # the same"), (GENERAL,), (STAFF,), []),
        ((GENERAL, STAFF), (GENERAL,), (GENERAL, STAFF), []),
        ((STAFF,), (GENERAL,), (STAFF,), ["postgres.hba"]),
        ((LDAP, GENERAL), (LDAP, GENERAL), (), []),
        ((STAFF, LDAP, GENERAL), (), (STAFF, REJECTION, GENERAL), ["config unset --hba"]),
        ((f"{STAFF} map={UNUSABLE}", GENERAL), (), (REJECTION, GENERAL), [f"'{STAFF}' now rejects"]),
        ((STAFF, f"host all @{UNUSABLE} all md5", GENERAL), (), (STAFF,), ["all later ones"]),
        ((STAFF, "include lost", GENERAL), (), (STAFF,), ["all later ones"]),
    ],
)
async def test_hba_rules_admit_no_client_that_the_source_refused_and_hold_no_password(
    simulation: Simulation, source: tuple[str, ...], own: tuple[str, ...], expected: tuple[str, ...], notes: list[str]
) -> None:
    installed, actual_notes = await install(simulation, ServerFiles(hba=source), hba=own)
    assert installed.hba == expected
    assert all(fragment in note for fragment, note in zip(notes, actual_notes, strict=True))
    assert "hunter2" not in str(actual_notes)
