"""A run of ``holdfast apply`` on the in-memory DCS, with models of the agents and of the primary's catalog."""

import contextlib
import json
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.runner import list_procedures
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.cluster.cluster_config import ConfigChangeResult, ConfigSnapshot
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus, ParameterOverride
from holdfast.core.model.cluster_state import NO_QUORUM, EpochPhase, NodeOperation
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.core.pgwire.scram import derive_keys
from holdfast.features.deploy.apply import members, operations
from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.apply.types import (
    ApplyReport,
    AvailableExtension,
    DatabaseChange,
    ExistingDatabase,
    ExistingRole,
    ExtensionCatalog,
    InstalledExtension,
    ParameterType,
    RoleChange,
    SharedCatalog,
)
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.ha.builders import make_state

NODES = ("n1", "n2", "n3")
EVERYTHING = {
    "members": {"nodes": ["n1", "n2", "n4"]},
    "policy": {"nodes": {"n2": {"priority": 5}}},
    "parameters": {"max_connections": 200},
    "roles": {"app": {}},
    "databases": {"shop": {"extensions": ["citext"]}},
    "subscription_trigger": True,
}
GERMAN = {"databases": {"shop": {"locale": "de_DE"}}}


class Cluster(ClusterClient):
    def __init__(self) -> None:
        super().__init__(create_client(MemoryDcs("main")).settings)
        self._dcs = MemoryDcs("main")
        self.topology = ClusterTopology("main", NODES, (), {node: AgentAddress(node, 1) for node in NODES})
        self.state = make_state()
        self.policy = DEFAULT_POLICY
        self.config = ClusterConfig()
        self.statuses: dict[str, dict[str, Any] | None] = {node: {} for node in NODES}
        """The differences from the status of a healthy server, or None if the agent is down."""
        self.lacking: tuple[str, ...] = ()
        """The nodes without additional extensions and locales."""
        self.startable: tuple[str, ...] = ()
        self.secret = "damaged"
        self.failing = ""
        self.fails_over_at = ""
        self.changes: list[str] = []

    async def apply(self, document: Mapping[str, Any], **options: bool) -> ApplyReport:
        declaration = parse_declaration(json.dumps(document), Path("/cluster.json"))
        return await operations.apply_declaration(self, declaration, lambda line: None, **options)

    def change(self, name: str) -> str:
        if name == self.failing:
            raise ConfigurationError(f"{name} is refused.")
        if name == self.fails_over_at:
            self.state = replace(self.state, epoch=2, committed=replace(self.state.committed, epoch=2))
        self.changes.append(name)
        return name

    async def discover(self) -> None:
        pass

    async def read_cluster_state(self) -> Any:
        return self.state

    async def read_policy(self) -> Any:
        return self.policy

    async def _query_serving_primary(self) -> str:
        return "n1"

    async def node_records(self) -> Any:
        return {"n4": SimpleNamespace(postgres_port=1, api_url="n4")}

    async def _fetch_reports(self, names: tuple[str, ...], timeout_ms: int) -> Any:
        return {name: None if self.statuses[name] is None else SimpleNamespace(version="99.0.0") for name in names}

    def can_start_node(self, name: str) -> bool:
        return name in self.startable

    @property
    def auth_headers(self) -> dict[str, str]:
        return {}

    def client_for(self, url: str, headers: object = None) -> Any:
        return Node(self, url)

    async def change_config(
        self, base: ConfigSnapshot, parameters: Mapping[str, str], hba: Sequence[str], **options: Any
    ) -> ConfigChangeResult:
        config = base.config.revise(parameters, hba, "alice", 1)
        if config != base.config and not options.get("dry_run"):
            self.change("config")
            self.config = config
            for status in self.statuses.values():
                if status is not None and "max_connections" in parameters:
                    status["pending_restart"] = ("max_connections",)
        return ConfigChangeResult(config.version)

    async def send_request(self, path: str, body: object) -> str:
        return self.change(path.removeprefix("/"))

    async def change_node(self, operation: NodeOperation, node: str, progress: object) -> str:
        return self.change(f"{operation.value} {node}")

    async def restart_rolling(self, progress: object, *, only_pending: bool) -> list[object]:
        assert only_pending
        self.change("restart")
        return [SimpleNamespace(node=node) for node in ("n2", "n1", "n1")]

    @contextlib.asynccontextmanager
    async def start_worker(self, node: str) -> AsyncIterator[Node]:
        yield Node(self, node)


class Node:
    """An agent, its worker and the worker's `ObjectManager`."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    def _read_status(self) -> dict[str, Any]:
        if (status := self._cluster.statuses.get(self._name, {})) is None:
            raise AgentUnavailableError("connection refused")
        return status

    async def fetch_config_status(self) -> NodeConfigStatus:
        return replace(NodeConfigStatus(self._cluster.config, is_applied=True, started_at="1"), **self._read_status())

    async def find_missing_extensions(self, names: list[str]) -> list[str]:
        return [] if await self.has_locale("") else names

    async def has_locale(self, locale: str) -> bool:
        self._read_status()
        return self._name not in self._cluster.lacking

    async def open(self, *arguments: object) -> Node:
        return self

    async def read_parameter_types(self) -> dict[str, ParameterType]:
        return {"max_connections": ParameterType("integer", needs_restart=True), "jit": ParameterType("bool")}

    async def read_catalog(self, roles: list[str], encodings: list[str]) -> SharedCatalog:
        template = ExistingDatabase("postgres", -1, "UTF8", ("en_US",))
        databases = {"template1": template, "old": template, "closed": replace(template, allows_connections=False)}
        existing = {"old": ExistingRole(("login",), secret=self._cluster.secret)}
        return SharedCatalog(existing, databases, {}, (("C", ""), ("de_DE", "")))

    async def read_extensions(self, database: str) -> ExtensionCatalog:
        available = dict.fromkeys(("citext", "hstore", "plpgsql"), AvailableExtension("1", is_trusted=True))
        installed = dict.fromkeys(("hstore", "plpgsql"), InstalledExtension("1", "public"))
        return ExtensionCatalog(available, installed, ("public",))

    async def list_missing_triggers(self, databases: list[str]) -> list[str]:
        return databases

    async def change_roles(self, roles: list[RoleChange]) -> None:
        self._cluster.change(" ".join(f"role {role.name}{' with password' * bool(role.secret)}" for role in roles))

    async def change_database(self, change: DatabaseChange) -> None:
        self._cluster.change(" ".join(("database", change.name, *(name for name, _ in change.extensions))))

    async def install_subscription_trigger(self, database: str) -> None:
        self._cluster.change(f"trigger {database}")


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    async def accept(*arguments: object, **options: object) -> None:
        pass

    for name in ("change_config", "send_request", "restart_rolling", "start_worker"):
        monkeypatch.setattr(operations, name, getattr(Cluster, name))
    for name in ("require_operator_right", "record_audit_event"):
        monkeypatch.setattr(operations, name, accept)
    monkeypatch.setattr(operations, "find_missing_extensions", Node.find_missing_extensions)
    for name in ("plan_node_change", "fetch_unlogged_relations"):
        monkeypatch.setattr(members, name, accept)
    monkeypatch.setattr(members, "change_node", Cluster.change_node)
    return Cluster()


STEPS = ["config", "add n4", "policy", "remove n3", "restart", "role app", "database shop citext", "trigger shop"]


async def test_dry_run_reports_the_changes_that_are_then_made_in_the_order_of_their_dependencies(
    cluster: Cluster,
) -> None:
    cluster.statuses["n2"] = {"own_parameters": ("max_connections",)}
    planned = await cluster.apply(EVERYTHING, dry_run=True, restart=True)
    assert (cluster.changes, planned.pending_restart) == ([], dict.fromkeys(("n1", "n3"), ("max_connections",)))
    report = await cluster.apply(EVERYTHING, restart=True)
    assert report == replace(planned, pending_restart={}, restarted=["n2", "n1"])
    assert [change.key.partition(".")[0] for change in report.changes] == [
        *("members", "members", "policy", "roles", "databases", "databases", "subscription_trigger", "parameters")
    ]
    assert "switchover" not in str(report.changes)
    assert (cluster.changes, await list_procedures(cluster)) == (STEPS, [])
    planned = await cluster.apply({"members": {"nodes": ["n2", "n3", "n4"]}}, dry_run=True)
    assert ["switchover" in change.description for change in planned.changes] == [False, True]


@pytest.mark.parametrize("has_sole_copy", [True, False])
async def test_growth_of_a_single_node_can_be_undone_and_warns_of_a_weak_mode(
    cluster: Cluster, has_sole_copy: bool
) -> None:
    committed = replace(cluster.state.committed, quorum=NO_QUORUM)
    cluster.state = replace(cluster.state, voters=("n1", "n2"), committed=committed, may_serve_alone=has_sole_copy)
    cluster.topology = replace(cluster.topology, nodes=("n1", "n2"))
    cluster.policy = DEFAULT_POLICY.with_changes({"durability": "asynchronous"})
    report = await cluster.apply({"members": {"nodes": ["n1", "n2", "n4"]}}, dry_run=True)
    assert ["policy.durability" in warning for warning in report.warnings] == [True] * has_sole_copy
    with contextlib.nullcontext() if has_sole_copy else pytest.raises(ConfigurationError, match="3 voters"):
        await cluster.apply({"members": {"nodes": ["n1"]}}, dry_run=True)


@pytest.mark.parametrize(("stored", "changes"), [("password", []), ("other", ["role old with password"])])
async def test_password_is_set_only_if_it_differs(
    cluster: Cluster, tmp_path: Path, stored: str, changes: list[str]
) -> None:
    (tmp_path / "old").write_text("password")
    cluster.secret = derive_keys(stored, b"salt", 1).to_secret().to_stored()
    report = await cluster.apply({"roles": {"old": {"password_file": str(tmp_path / "old")}}})
    assert (cluster.changes, [kept.key for kept in report.kept]) == (changes, ["roles.old.login"])


@pytest.mark.parametrize("step", STEPS)
async def test_failure_after_the_checks_never_claims_that_nothing_was_changed(cluster: Cluster, step: str) -> None:
    cluster.failing = step
    with pytest.raises(HoldfastError, match=f"{step} is refused") as failure:
        await cluster.apply(EVERYTHING, restart=True)
    assert not isinstance(failure.value, ConfigurationError)
    assert cluster.changes == STEPS[: STEPS.index(step)]


@pytest.mark.parametrize(
    ("document", "facts", "fact"),
    [
        (EVERYTHING | {"name": "other"}, {}, "cluster other"),
        (EVERYTHING, {"state": make_state(2, EpochPhase.ELECTING)}, "no primary"),
        (EVERYTHING | {"parameters": {"jitt": None, "jit": False}}, {}, "parameters.jitt"),
        (EVERYTHING, {"lacking": ("n2",)}, 'n2 lacks "citext"'),
        (EVERYTHING, {"lacking": ("n4",)}, 'n4 lacks "citext"'),
        (EVERYTHING | GERMAN, {}, "cannot be checked on n4"),
        (GERMAN, {"lacking": ("n3",)}, 'n3 lacks "de_DE"'),
        (GERMAN, {"statuses": {"n1": {}, "n2": {}, "n3": None}}, "could not check that n3"),
        ({"parameters": {"max_connections": 9}}, {"policy": DEFAULT_POLICY.with_changes({"paused": True})}, "paused"),
        ({"roles": {"a": {}, "old": {"password_file": "/new", "generate_password": True}}}, {}, "existing role"),
        ({"roles": {"new": {"password_file": "/nowhere/new", "generate_password": True}}}, {}, "writable"),
    ],
)
async def test_file_that_cannot_be_applied_is_refused_as_a_whole(
    cluster: Cluster, document: dict[str, Any], facts: dict[str, Any], fact: str
) -> None:
    vars(cluster).update(facts)
    with pytest.raises(HoldfastError, match=fact):
        await cluster.apply({"hba": ["host all all all reject"]} | document, restart=True)
    assert cluster.changes == []


@pytest.mark.parametrize(
    ("document", "facts", "changes"),
    [
        ({}, {}, []),
        (EVERYTHING, {"lacking": ("n3", "n4"), "startable": ("n4",)}, STEPS),
        ({"parameters": {"jit": False, "max_connections": None, "a.b": None}}, {}, ["config"]),
        ({"parameters": {"jit": False}}, {"policy": DEFAULT_POLICY.with_changes({"paused": True})}, ["config"]),
        ({"databases": {"shop": {"extensions": ["hstore"]}}}, {"lacking": NODES}, ["database shop"]),
        ({"databases": {"shop": {"locale": "C"}}}, {"lacking": NODES}, ["database shop"]),
        (
            {"databases": {"shop": {"locale": "de_DE", "extensions": ["plpgsql", "hstore"]}}},
            {},
            ["database shop hstore"],
        ),
        ({"databases": {"old": {}, "closed": {}}, "subscription_trigger": True}, {}, ["trigger old"]),
    ],
)
async def test_only_the_differences_are_checked_and_applied(
    cluster: Cluster, document: dict[str, Any], facts: dict[str, Any], changes: list[str]
) -> None:
    vars(cluster).update(facts)
    await cluster.apply(document, restart=True)
    assert cluster.changes == changes


async def test_generated_password_is_stored_first_and_a_damaged_secret_is_replaced(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "old").write_text("password")
    roles = {name: {"password_file": str(tmp_path / name), "generate_password": True} for name in ("old", "new")}
    await cluster.apply({"roles": roles}, dry_run=True)
    assert not (tmp_path / "new").exists()
    cluster.failing = "role old with password role new with password"
    with pytest.raises(HoldfastError, match="is refused"):
        await cluster.apply({"roles": roles})
    assert [len((tmp_path / name).read_text().strip()) for name in roles] == [8, 48]


async def test_failover_during_the_change_of_objects_is_not_reported_as_success(cluster: Cluster) -> None:
    cluster.fails_over_at = "role app"
    with pytest.raises(HoldfastError, match="primary changed"):
        await cluster.apply({"roles": {"app": {}}})


async def test_each_server_that_does_not_use_the_parameters_is_reported(cluster: Cluster) -> None:
    overrides = tuple(ParameterOverride(name, "on", "ALTER SYSTEM") for name in ("jit", "other"))
    cluster.statuses = {"n1": {"overrides": overrides}, "n2": {"started_at": None}, "n3": None}
    report = await cluster.apply({"parameters": {"jit": False}})
    assert [warning.split()[0] for warning in report.warnings] == ["parameters.jit", "n2", "n3"]
    cluster.statuses["n2"] = {"is_applied": False, "error": "disk full"}
    assert await cluster.apply({}) == ApplyReport()
    with pytest.raises(HoldfastError, match=r"n2 .*disk full"):
        await cluster.apply({"hba": []})


@pytest.mark.parametrize(("data", "changes"), [({}, ["restart"]), ({"started_at": {}}, [])])
async def test_interrupted_restart_is_continued_only_on_request_and_only_for_pending_changes(
    cluster: Cluster, data: dict[str, Any], changes: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_procedure(client: object, kind: ProcedureKind) -> ProcedureRecord:
        return replace(ProcedureRecord(kind, "", "", "", None), data=data)

    monkeypatch.setattr(operations, "read_procedure", read_procedure)
    await cluster.apply({})
    assert cluster.changes == []
    await cluster.apply({}, restart=True)
    assert cluster.changes == changes


@pytest.mark.parametrize(
    ("proxy_version", "down", "fact"), [("", "n3", "n3"), ("0.1.0", "", "proxy p"), ("", "", None)]
)
async def test_policy_that_a_process_might_not_read_is_refused(
    cluster: Cluster, proxy_version: str, down: str, fact: str | None
) -> None:
    cluster.topology = replace(cluster.topology, proxies=(ProxyRecord("p", "", "", "", version=proxy_version),))
    cluster.statuses[down] = None
    with pytest.raises(HoldfastError, match=f"{fact} runs") if fact else contextlib.nullcontext():
        await cluster.apply({"policy": {"disposable_unlogged_tables": ["shop.public.cache"]}})
    assert cluster.changes == ([] if fact else ["policy"])
