"""The chart's Jobs on a model of Kubernetes. Every test checks that no deletion of a pod causes an outage."""

import asyncio
import itertools
from base64 import b64decode
from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import ClusterState, NodeOperation
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.features.deploy.kubernetes import credentials, jobs
from holdfast.features.deploy.kubernetes.types import Release
from tests.support.features.deploy.kubernetes import RELEASE, STEP_S, Killed, Namespace, clone, later
from tests.support.ha.builders import make_initial_state, make_state
from tests.support.simulated_time import in_simulated_time

DB = RELEASE.list_pods("db", 5)
ETCD = RELEASE.list_members("etcd")
FIVE = RELEASE.model_copy(update={"node_count": 5})
FOUR = RELEASE.model_copy(update={"node_count": 4})
SINGLE = RELEASE.model_copy(update={"node_count": 1})
LARGER = RELEASE.model_copy(update={"storage": {"db": "2Gi", "etcd": "1024Mi"}})
EXTERNAL = RELEASE.model_copy(update={"storage": {"db": "1Gi"}})


class Installation(Namespace):
    """A namespace, and a client of the cluster in its pods. A node or an etcd member works while its pod is ready."""

    name = "pg"

    def __init__(self) -> None:
        super().__init__()
        self.release = RELEASE
        self.members: list[str] = []
        self.nodes: tuple[str, ...] = ()
        self.primary: str | None = None
        self.state: ClusterState | None = None
        self.policy = DEFAULT_POLICY
        self.majors: dict[str, int | None] = {}
        self.lines: list[str] = []
        self.before_pod_deletion = self._check_pod_deletion

    def _check_pod_deletion(self, name: str) -> None:
        if self.state is not None and self.is_ready(name):
            group = self.members if name in DB else self.release.list_members("etcd")
            assert all(map(self.is_ready, group)), f"{name} is not the only unavailable pod"
            assert name != self.primary or group == [name], "the primary is deleted without a switchover"

    def open_jobs(self, release: Release) -> jobs.ReleaseJobs:
        return jobs.ReleaseJobs(release, self.api, cast(Any, self), self.lines.append)

    async def run_helm(self, release: Release = RELEASE, revision: str = "1") -> None:
        self.changes.clear()
        await self.open_jobs(release).prepare()
        assert set(self.members) <= set(release.nodes), "Helm deletes the pod of a member"
        self.release = release
        self.install(release, revision)
        await self.open_jobs(release).wait_for_cluster()
        await self.open_jobs(release).update_pods()
        assert self.list_revisions() == dict.fromkeys(
            itertools.chain(*map(release.list_members, release.storage)), revision
        )
        assert all(map(self.is_ready, self.list_revisions()))
        assert sorted(self.members) == release.nodes
        assert self.primary in self.members

    @property
    def record(self) -> dict[str, str]:
        data: dict[str, str] = self.objects["configmaps/pg-state"]["data"]
        return data

    def select(self, prefix: str) -> dict[str, Any]:
        return {path: clone(item) for path, item in self.objects.items() if path.startswith(prefix)}

    def list_sizes(self) -> list[str]:
        claims = sorted(self.select("persistentvolumeclaims/").items())
        return [claim["spec"]["resources"]["requests"]["storage"] for _, claim in claims]

    def make_unready(self, name: str) -> None:
        del self.objects[f"pods/{name}"]["status"]["conditions"]

    async def read_cluster_state(self) -> ClusterState | None:
        members = self.release.list_members("etcd")
        if self.release.has_etcd and 2 * sum(map(self.is_ready, members)) <= len(members):
            raise DcsUnavailableError("no quorum")
        if not self.members and self.is_ready(DB[0]) and self.record["database"] == "pending":
            self.members, self.primary, self.state = self.release.nodes, DB[0], make_state()
        return self.state

    async def discover(self) -> None:
        await self.read_cluster_state()
        self.nodes = tuple(self.members)

    async def read_policy(self) -> Policy:
        return self.policy

    async def node_records(self) -> dict[str, str]:
        return {name: "record" for name in DB if self.is_ready(name)}

    async def fetch_reports(self) -> dict[str, str | None]:
        return {name: "report" if self.is_ready(name) else None for name in self.nodes}

    async def find_serving_primary(self) -> str | None:
        return self.primary if self.is_ready(str(self.primary)) else None

    async def require_serving_primary(self, action: str) -> str:
        if (primary := await self.find_serving_primary()) is None:
            raise HoldfastError("no primary is serving")
        return primary

    def agent_client(self, node: str) -> object:
        async def get(path: str, parse: object, timeout_ms: int) -> object:
            if node not in self.majors:
                raise AgentUnavailableError("connection refused")
            return SimpleNamespace(postgres=self.majors[node] and SimpleNamespace(data_major=self.majors[node]))

        return SimpleNamespace(get=get)

    async def change_node(self, operation: NodeOperation, node: str, progress: object) -> str:
        if operation is NodeOperation.ADD:
            assert self.is_ready(node)
            self.members.append(node)
        else:
            assert node != self.primary
            self.members.remove(node)
        self.record_change(f"{operation.value} {node}")
        return "changed"

    async def switch_over(self, target: str | None, progress: object) -> str:
        self.primary = target or next(name for name in self.members if name != self.primary)
        if not self.is_ready(self.primary):
            raise HoldfastError(f"{self.primary} does not stream")
        self.record_change(f"switchover {self.primary}")
        return "switched over"


@pytest.fixture(autouse=True)
def _use_model(service_account: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "change_node", Installation.change_node)
    monkeypatch.setattr(jobs, "switch_over", Installation.switch_over)
    monkeypatch.setattr(jobs, "wait_for_switchover_target", Installation.discover)
    monkeypatch.setattr(credentials, "_verify", lambda *arguments, is_proxy: None)  # slow, and tested with the Secrets


async def _install(release: Release = RELEASE) -> Installation:
    installation = Installation()
    installation.release = release
    await installation.run_helm(release)
    return installation


async def _expect_waiting(installation: Installation, run: Coroutine[Any, Any, None], fact: str) -> None:
    """Check that a Job keeps waiting, and says only once for what."""
    installation.lines.clear()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run, 40)
    assert fact in installation.lines[-1]
    assert installation.lines[-2:-1] != installation.lines[-1:]


@pytest.mark.parametrize(("release", "etcd"), [(RELEASE, "created"), (SINGLE, "created"), (EXTERNAL, "external")])
@in_simulated_time
async def test_installation_is_recorded_and_its_repetition_changes_nothing(release: Release, etcd: str) -> None:
    installation = await _install(release)
    assert installation.record == {"database": "created", "etcd": etcd, "nodes": str(release.node_count), "origin": ""}
    for claim in installation.select("persistentvolumeclaims/").values():
        assert claim["metadata"]["annotations"] == {"argocd.argoproj.io/sync-options": "Prune=false,Delete=false"}
    for item in (installation.select("secrets/") | installation.select("configmaps/")).values():
        assert item["metadata"]["labels"] == {"app.kubernetes.io/name": "holdfast", "app.kubernetes.io/part-of": "pg"}
    before = installation.select("")
    await installation.run_helm(release)
    assert installation.objects == before
    assert set(installation.changes) == {"configmaps/pg-state"}
    await installation.run_helm(release, "2")


@in_simulated_time
async def test_upgrade_replaces_each_pod_once_and_the_primary_last() -> None:
    installation = await _install()
    await installation.run_helm(revision="2")
    steps = [change.removeprefix("pods/") for change in installation.changes if "configmaps" not in change]
    assert steps == [*ETCD, DB[1], DB[2], f"switchover {DB[1]}", DB[0]]


@pytest.mark.parametrize(
    ("former", "release", "revision"),
    [(None, RELEASE, "1"), (RELEASE, FOUR, "2"), (FIVE, RELEASE, "1"), (RELEASE, LARGER, "1")],
    ids=["install", "upgrade and grow", "shrink", "resize"],
)
@in_simulated_time
async def test_job_that_is_killed_after_any_change_is_completed_by_the_next(
    former: Release | None, release: Release, revision: str
) -> None:
    start = Installation() if former is None else await _install(former)
    start.primary = None if former is None else former.nodes[-1]
    for count in itertools.count(1):
        installation = Installation()
        installation.objects = start.select("")
        installation.members, installation.primary, installation.state = [*start.members], start.primary, start.state

        def kill(installation: Installation = installation, count: int = count) -> None:
            if len(installation.changes) == count:
                raise Killed

        installation.after_change = kill
        with suppress(Killed):
            await installation.run_helm(release, revision)
            break
        secrets = installation.select("secrets/")
        installation.after_change = tuple
        await asyncio.sleep(STEP_S + 0.1)
        await installation.run_helm(release, revision)
        assert installation.select("secrets/").items() >= secrets.items()
        assert installation.record["database"] == "created"
        assert installation.list_sizes()[:3] == [release.storage["db"]] * 3
    assert count > 4


@pytest.mark.parametrize("defect", ["crashes", "unready"])
@pytest.mark.parametrize("pod", [ETCD[0], DB[1]])
@in_simulated_time
async def test_upgrade_stops_at_a_pod_that_fails_and_a_rollback_repairs_it(pod: str, defect: str) -> None:
    installation = await _install()
    installation.defects[pod, "2"] = defect
    reason = "CrashLoopBackOff" if defect == "crashes" else "not ready"
    await _expect_waiting(installation, installation.run_helm(revision="2"), f"{pod} ({reason})")
    assert installation.changes[-1] == f"pods/{pod}"
    assert "delete it" not in installation.lines[-1]
    await installation.run_helm(revision="1")


@in_simulated_time
async def test_pods_that_crash_are_replaced_even_without_a_quorum() -> None:
    installation = Installation()
    installation.defects = {(pod, "1"): "crashes" for pod in (*ETCD, *DB)}
    await _expect_waiting(installation, installation.run_helm(), "no quorum")
    assert (installation.record["etcd"], installation.record["database"]) == ("pending", "pending")
    await installation.run_helm(revision="2")


@pytest.mark.parametrize("state", [None, make_initial_state()], ids=["no state", "first promotion"])
@in_simulated_time
async def test_running_pod_is_replaced_only_until_a_primary_has_served(state: ClusterState | None) -> None:
    installation = Installation()
    installation.defects[DB[0], "1"] = "unready"
    later(setattr, installation, "state", state)
    await _expect_waiting(installation, installation.run_helm(), f"kubectl logs {DB[0]}")
    assert (installation.record["etcd"], installation.record["database"]) == ("created", "pending")
    assert not any(change.startswith("pods/") for change in installation.changes)
    installation.before_pod_deletion = len
    await installation.run_helm(revision="2")


def _pause(installation: Installation) -> None:
    installation.policy = DEFAULT_POLICY.with_changes({"paused": True})


def _keep_proxies(key: str, count: int) -> Callable[[Installation], object]:
    def change(installation: Installation) -> None:
        installation.objects["deployments/pg-proxy"]["status"][key] = count

    return lambda installation: later(change, installation, delay_s=2 * STEP_S)


@pytest.mark.parametrize(
    ("disturb", "fact"),
    [
        (_pause, "holdfast resume"),
        (lambda it: setattr(it, "primary", None), "a primary"),
        (lambda it: setattr(it, "state", None), "loss-of-etcd"),
        (lambda it: setattr(it, "allows_eviction", False), "disruption budget"),
        (lambda it: [it.make_unready(pod) for pod in DB[1:3]], "delete it"),
        (lambda it: [it.make_unready(pod) for pod in DB[:3]], f"{DB[0]} (not ready)"),
        (lambda it: [it.make_unready(pod) for pod in ETCD[1:]], "no quorum"),
        (_keep_proxies("replicas", 3), "pg-proxy"),
        (_keep_proxies("updatedReplicas", 1), "pg-proxy"),
        (_keep_proxies("readyReplicas", 1), "pg-proxy"),
        (_keep_proxies("observedGeneration", 0), "pg-proxy"),
    ],
)
@in_simulated_time
async def test_no_node_is_replaced_in_an_unhealthy_cluster(
    disturb: Callable[[Installation], object], fact: str
) -> None:
    installation = await _install()
    disturb(installation)
    await _expect_waiting(installation, installation.run_helm(revision="2"), fact)
    assert [installation.list_revisions()[node] for node in RELEASE.nodes] == ["1"] * 3
    assert installation.record["database"] == "created"


@in_simulated_time
async def test_new_node_is_added_only_once_its_agent_runs() -> None:
    installation = await _install()
    installation.defects[DB[4], "1"] = "crashes"
    await _expect_waiting(installation, installation.run_helm(FIVE), DB[4])
    assert installation.members == DB[:4]


@pytest.mark.parametrize(
    ("primary", "failed", "excluded", "expected"),
    [
        (0, 4, None, ["remove 4", "remove 3"]),
        (0, 3, None, ["remove 3", "remove 4"]),
        (3, 4, None, ["switchover 0", "remove 4", "remove 3"]),
        (3, 4, 0, ["switchover 1", "remove 4", "remove 3"]),
        (3, 0, 1, ["switchover 2"]),
    ],
)
@in_simulated_time
async def test_failed_members_leave_first_and_the_primary_moves_to_a_node_that_stays(
    primary: int, failed: int, excluded: int | None, expected: list[str]
) -> None:
    installation = await _install(FIVE)
    installation.primary = DB[primary]
    installation.make_unready(DB[failed])
    if excluded is not None:
        installation.policy = DEFAULT_POLICY.with_changes({"nodes": {DB[excluded]: {"promotable": False}}})
    installation.changes.clear()
    await installation.open_jobs(RELEASE).prepare()
    assert [change.replace("pg-db-", "") for change in installation.changes][: len(expected)] == expected
    assert (installation.members, installation.record["nodes"]) == (DB[:3], "3")


@pytest.mark.parametrize("failed", [DB[4:], DB[:3], ETCD])
@in_simulated_time
async def test_unhealthy_cluster_is_not_reduced(failed: list[str]) -> None:
    installation = await _install(FIVE)
    installation.primary = DB[4]
    for pod in failed:
        installation.make_unready(pod)
    with pytest.raises(ConfigurationError, match="nodes=5"):
        await installation.run_helm()
    assert installation.changes == []


@in_simulated_time
async def test_nodes_that_never_joined_are_given_up_without_a_primary() -> None:
    installation = await _install()
    installation.record["nodes"] = "5"
    installation.primary = None
    await installation.open_jobs(RELEASE).prepare()
    assert installation.record["nodes"] == "3"


@in_simulated_time
async def test_only_bound_claims_of_members_are_enlarged_and_none_shrinks() -> None:
    installation = await _install(FIVE)
    await installation.run_helm()
    installation.objects[f"persistentvolumeclaims/data-{DB[2]}"]["status"] = {"phase": "Pending"}
    former = clone(installation.objects["statefulsets/pg-db"])
    await installation.run_helm(LARGER)
    assert installation.objects["statefulsets/pg-db"]["metadata"] == former["metadata"]
    assert [change for change in installation.changes if "pods" in change or "etcd" in change] == []
    assert installation.list_sizes() == ["2Gi"] * 2 + ["1Gi"] * 6
    await installation.run_helm()
    assert installation.list_sizes() == ["2Gi"] * 2 + ["1Gi"] * 6


@in_simulated_time
async def test_creation_that_the_former_job_records_while_it_stops_is_kept() -> None:
    installation = await _install()
    installation.record["database"] = "pending"
    installation.objects["jobs/pg-apply"] = {"metadata": {}}
    later(installation.record.update, {"database": "created"}, delay_s=STEP_S - 0.1)
    await installation.open_jobs(RELEASE).prepare()
    assert installation.record["database"] == "created"
    assert "jobs/pg-apply" not in installation.objects


@pytest.mark.parametrize(
    ("release", "lost", "fact"),
    [
        (RELEASE, ("persistentvolumeclaims/data-pg-db",), "created before"),
        (RELEASE, ("persistentvolumeclaims/data-pg-db", "configmaps"), "created before"),
        (RELEASE, ("secrets/pg-credentials",), "pg-credentials"),
        (EXTERNAL, ("persistentvolumeclaims", "configmaps"), "/holdfast/pg/"),
    ],
)
@in_simulated_time
async def test_empty_cluster_is_never_created_in_place_of_a_former_one(
    release: Release, lost: tuple[str, ...], fact: str
) -> None:
    installation = await _install(release)
    installation.objects = {path: item for path, item in installation.objects.items() if not path.startswith(lost)}
    with pytest.raises(ConfigurationError, match=fact):
        await installation.run_helm(release)
    assert installation.changes == []


@in_simulated_time
async def test_lost_record_is_derived_from_the_volumes_and_an_invalid_one_is_refused() -> None:
    installation = await _install()
    record = dict(installation.record)
    installation.record["database"] = "new"
    with pytest.raises(ConfigurationError, match="pg-state"):
        await installation.run_helm()
    del installation.objects["configmaps/pg-state"]
    await installation.open_jobs(RELEASE).prepare()
    assert installation.record == record


@in_simulated_time
async def test_supplied_secret_is_completed_and_keeps_its_other_keys() -> None:
    installation = Installation()
    installation.objects["secrets/pg-app"] = {"data": {"password": "c2VjcmV0", "binary": "/w=="}}
    await installation.open_jobs(RELEASE).prepare()
    data = installation.objects["secrets/pg-app"]["data"]
    assert (data["password"], data["binary"]) == ("c2VjcmV0", "/w==")
    assert b64decode(data["uri"]).startswith(b"postgresql://app:secret@pg-rw.shop.svc:5432/app")


@pytest.mark.parametrize(
    ("majors", "is_installed", "is_refused"),
    [
        ({DB[0]: 17, DB[1]: 18, DB[2]: None}, True, False),
        ({}, True, False),
        ({DB[1]: 17, DB[2]: 16}, True, True),
        ({DB[0]: 16}, False, False),
    ],
)
async def test_image_is_refused_if_it_cannot_run_the_data_of_a_node(
    majors: dict[str, int | None], is_installed: bool, is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "list_installations", lambda: [SimpleNamespace(major=17), SimpleNamespace(major=18)])
    installation = Installation()  # its etcd is down
    installation.nodes = tuple(RELEASE.nodes)
    installation.majors = majors
    if is_installed:
        installation.objects["statefulsets/pg-db"] = {"kind": "StatefulSet"}
    check = installation.open_jobs(RELEASE).check_image()
    if is_refused:
        with pytest.raises(ConfigurationError, match="PostgreSQL 16"):
            await check
    else:
        await check
