"""The Jobs that run before and after Helm changes a release.

Every step is derived from what exists, so either Job can be killed and run again. Waiting has no time limit, because
a restore or a clone takes as long as it takes; the next run of Helm ends a Job that still waits.
"""

import asyncio
import json
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.types import Progress
from holdfast.cluster.membership import change_node
from holdfast.cluster.restart import wait_for_switchover_target
from holdfast.cluster.switchover import switch_over
from holdfast.core.config.settings import NodeSettings, ProxySettings, parse_settings
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.host_facts import HOST_FACTS_PATH, HostFacts
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.kubernetes.api_server import ApiServer, Object
from holdfast.features.deploy.kubernetes.credentials import SECRET_NAMES, Secrets, plan_secrets
from holdfast.features.deploy.kubernetes.rules import (
    check_name,
    choose_pod_to_replace,
    parse_quantity,
    plan_restore_source,
    plan_state,
)
from holdfast.features.deploy.kubernetes.types import MAX_NODES, Pod, Release, ReleaseState
from holdfast.features.deploy.timeouts import KubernetesTimeouts
from holdfast.postgres.installation import list_installations
from holdfast.system.waiting import Wait

_ARGO_OPTIONS = "argocd.argoproj.io/sync-options"


def check_values(release: Release, files: Mapping[str, str]) -> None:
    """Check the declaration and the configuration ``files``, by name. Raises `ConfigurationError`."""
    agent = parse_settings(files["agent.toml"], NodeSettings, "db.settings")
    if release.restore_source:
        plan_restore_source(release, agent.get(BackupSettings))
    parse_settings(files["proxy.toml"], ProxySettings, "proxy.settings")
    parse_declaration(json.dumps(release.declaration), Path("values.json"))


@dataclass(frozen=True, slots=True)
class ReleaseJobs:
    """The work on one release. Methods raise `HoldfastError`, which is a `ConfigurationError` if a retry is useless."""

    release: Release
    api: ApiServer
    cluster: ClusterClient
    progress: Progress

    async def check_image(self) -> None:
        """Refuse this process's image if it could not run the data of a node.

        A node that does not respond is ignored, because a new image may be the repair. Its server would not start.
        """
        if not await self.api.get(f"statefulsets/{self.release.name}-db"):
            return
        with suppress(HoldfastError):
            await self.cluster.discover()
        needed = await asyncio.gather(*map(self._read_data_version, self.cluster.nodes))
        present = {installation.major for installation in await asyncio.to_thread(list_installations)}
        for major in needed:
            if major is not None and major not in present:
                raise ConfigurationError(
                    f"the image lacks PostgreSQL {major}, which the cluster runs. Build one that has it; to change "
                    "the version, see `holdfast manual admin/major-upgrade#on-kubernetes`"
                )

    async def _read_data_version(self, node: str) -> int | None:
        timeout_ms = KubernetesTimeouts.request_timeout_s * 1000
        try:
            facts = await self.cluster.agent_client(node).get(HOST_FACTS_PATH, HostFacts.from_json, timeout_ms)
        except HoldfastError as error:
            self.progress(f"could not compare the image with the data of {node}: {error}")
            return None
        return facts.postgres.data_major if facts.postgres else None

    async def prepare(self) -> None:
        """Create what the pods need, and remove the members whose pods Helm is about to delete."""
        check_name(self.release, await self.api.list_clusters())
        name = self.release.name
        claims = [*await self.api.list_claims(f"{name}-db"), *await self.api.list_claims(f"{name}-etcd")]
        plan_state(self.release, await self._read_state(), claims)
        if not claims and not self.release.has_etcd and await self.cluster.read_cluster_state() is not None:
            raise ConfigurationError(
                f"the external etcd already has the cluster {self.cluster.name}, but its volumes have no claims. "
                f"Restore the claims. If that cluster is gone, delete the keys below /holdfast/{self.cluster.name}/"
            )
        existing = await self._read_secrets()
        secrets = plan_secrets(self.release, existing, has_volumes=bool(claims))
        await self.api.delete(f"jobs/{name}-apply", propagationPolicy="Foreground")
        await self._wait(partial(self._check_deletion, f"jobs/{name}-apply"))
        stored = await self._read_state()  # that Job may have recorded the cluster's creation
        state = plan_state(self.release, stored, claims)
        if state.nodes > self.release.node_count:
            await self._remove_members(state.nodes)
        for suffix, values in secrets.items():
            changes = dict(values.items() - existing.get(suffix, {}).items())
            if changes:
                self.progress(f"writing the Secret {name}-{suffix}")
                await self._write("secrets", suffix, {"stringData": changes}, exists=suffix in existing)
        data = state.model_dump() | {"nodes": str(self.release.node_count)}
        await self._write("configmaps", "state", {"data": data}, exists=stored is not None)
        for component, size in self.release.storage.items():
            await self._resize_claim_template(component, size)

    async def wait_for_cluster(self) -> None:
        """Enlarge the volumes, wait until the cluster exists, and record that."""
        await self._update_claims()  # first, because a full disk can be the reason for the lack of a primary
        await self._wait(self._check_dcs)
        if self.release.has_etcd:
            await self._write("configmaps", "state", {"data": {"etcd": "created"}})
        await self._wait(self._check_creation)
        await self._write("configmaps", "state", {"data": {"database": "created"}})

    async def update_pods(self) -> None:
        """Add the new members and replace the outdated pods, and wait until all are ready."""
        if self.release.has_etcd:
            await self._wait(self._replace_etcd_pods)
        await self._wait(self._check_proxies)
        await self._wait(self._add_members)
        await self._wait(self._replace_pods)
        await self._update_claims()  # those of new pods exist only now

    async def _wait(self, advance: Callable[[], Awaitable[str | None]]) -> None:
        """Call ``advance`` until it no longer returns something to wait for."""
        shown = None
        wait = Wait(None, poll_s=KubernetesTimeouts.poll_interval_s)
        while True:
            try:
                awaited = await advance()
            except (DcsUnavailableError, AgentUnavailableError) as error:
                awaited = f"the cluster ({error})"
            if awaited is None:
                return
            if awaited != shown:
                self.progress(f"waiting for {awaited}")
                shown = awaited
            await wait.pause()

    async def _read_state(self) -> ReleaseState | None:
        name = f"{self.release.name}-state"
        record = await self.api.get(f"configmaps/{name}")
        try:
            return ReleaseState.model_validate(record.get("data")) if record else None
        except ValueError as error:
            raise ConfigurationError(f"the ConfigMap {name} is not valid: {error}. Correct or delete it") from error

    async def _read_secrets(self) -> Secrets:
        secrets = {}
        for suffix in (*SECRET_NAMES, *self.release.sidecars):
            if secret := await self.api.get(f"secrets/{self.release.name}-{suffix}"):
                data = secret.get("data", {})
                secrets[suffix] = {key: b64decode(data[key]).decode(errors="replace") for key in data}
        return secrets

    async def _write(self, resource: str, suffix: str, body: Object, *, exists: bool = True) -> None:
        name = f"{self.release.name}-{suffix}"
        if exists:
            await self.api.patch(f"{resource}/{name}", body)
            return
        # Argo CD would prune an object with the label app.kubernetes.io/instance.
        labels = {"app.kubernetes.io/name": "holdfast", "app.kubernetes.io/part-of": self.release.name}
        await self.api.create(resource, {"metadata": {"name": name, "labels": labels}, **body})

    async def _check_deletion(self, path: str) -> str | None:
        return f"the deletion of {path}" if await self.api.get(path) else None

    async def _remove_members(self, former_count: int) -> None:
        leaving = self.release.list_pods("db", MAX_NODES)[self.release.node_count :]
        try:
            await self.cluster.discover()
            if not set(leaving) & set(self.cluster.nodes):
                return
            if await self.cluster.require_serving_primary("remove nodes") in leaving:
                await self._switch_over_to_remaining_node()
            reports = await self.cluster.fetch_reports()
            for node in sorted(
                reports.keys() & leaving, key=lambda node: reports[node] is not None
            ):  # failed ones first
                self.progress(await change_node(self.cluster, NodeOperation.REMOVE, node, self.progress))
        except HoldfastError as error:
            raise ConfigurationError(
                f"cannot reduce the number of nodes: {error}. Keep nodes={former_count} until the cluster is healthy"
            ) from error

    async def _switch_over_to_remaining_node(self) -> None:
        policy = await self.cluster.read_policy()
        reports = await self.cluster.fetch_reports()
        targets = [node for node in self.release.nodes if policy.is_promotable(node) and reports.get(node)]
        self.progress(await switch_over(self.cluster, (targets or self.release.nodes)[0], progress=self.progress))

    async def _resize_claim_template(self, component: str, size: str) -> None:
        """Change the immutable template of new claims, by replacing the StatefulSet with one that adopts its pods.

        Helm would also create it again, but not if it is interrupted, or if the API server rejects another change.
        """
        path = f"statefulsets/{self.release.name}-{component}"
        stateful_set = await self.api.get(path)
        if not stateful_set:
            return
        requests = stateful_set["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]
        if parse_quantity(requests["storage"]) == parse_quantity(size):
            return
        requests["storage"] = size
        self.progress(f"replacing {path}, whose pods keep running; if this is interrupted, run Helm again")
        await self.api.delete(path, propagationPolicy="Orphan")
        await self._wait(partial(self._check_deletion, path))
        await self.api.create_again(path, stateful_set)

    async def _update_claims(self) -> None:
        """Enlarge the claims, and protect them from Argo CD, which can take their labels for its own."""
        for component, size in self.release.storage.items():
            claims = await self.api.list_claims(f"{self.release.name}-{component}")
            for name in sorted(claims.keys() & {f"data-{pod}" for pod in self.release.list_members(component)}):
                if _ARGO_OPTIONS not in claims[name]["metadata"].get("annotations", {}):
                    protection = {"metadata": {"annotations": {_ARGO_OPTIONS: "Prune=false,Delete=false"}}}
                    await self.api.patch(f"persistentvolumeclaims/{name}", protection)
                current = claims[name]["spec"]["resources"]["requests"]["storage"]
                if claims[name]["status"].get("phase") == "Bound" and parse_quantity(current) < parse_quantity(size):
                    self.progress(f"enlarging {name} from {current} to {size}")
                    change = {"spec": {"resources": {"requests": {"storage": size}}}}
                    await self.api.patch(f"persistentvolumeclaims/{name}", change)

    async def _read_pods(self, component: str = "db") -> list[Pod]:
        """Return a StatefulSet's pods, and delete an outdated one that does not run, since it may never start."""
        path = f"statefulsets/{self.release.name}-{component}"
        wait = Wait(None)
        while not _is_observed(stateful_set := await self.api.get(path)):
            await wait.pause()
        revision = stateful_set["status"]["updateRevision"]
        pods = [await self.api.read_pod(name, revision) for name in self.release.list_members(component)]
        if pod := choose_pod_to_replace(pods, None):
            self.progress(f"replacing {pod.name}, which is not running")
            await self.api.delete(f"pods/{pod.name}", preconditions={"uid": pod.uid})
        return pods

    async def _check_dcs(self) -> None:
        if self.release.has_etcd:
            await self._read_pods("etcd")
        await self.cluster.read_cluster_state()

    async def _check_creation(self) -> str | None:
        pods = await self._read_pods()
        cluster_state = await self.cluster.read_cluster_state()
        if cluster_state is not None and cluster_state.committed.epoch > 0:
            return None
        state = await self._read_state()
        if state is None or state.database == "created":
            if cluster_state is not None:
                return None
            return "the cluster state, which etcd has lost: see `holdfast manual admin/kubernetes#loss-of-etcd`"
        for pod in pods:
            if pod.is_outdated:  # no primary has served yet, possibly because of the former values
                await self.api.delete(f"pods/{pod.name}", preconditions={"uid": pod.uid})
        return f"the creation of the cluster: see `kubectl logs {pods[0].name}`, also with `-c bootstrap`"

    async def _replace_etcd_pods(self) -> str | None:
        """Replace one member at a time. A StatefulSet's own update would proceed while another member is down."""
        await self._read_pods()
        pods = await self._read_pods("etcd")
        if pod := choose_pod_to_replace(pods, ""):
            return await self._evict(pod)
        return _describe([pod for pod in pods if not pod.is_available]) or None

    async def _check_proxies(self) -> str | None:
        await self._read_pods()
        path = f"deployments/{self.release.name}-proxy"
        proxies = await self.api.get(path)
        counts = {proxies.get("status", {}).get(key) for key in ("replicas", "updatedReplicas", "readyReplicas")}
        return None if _is_observed(proxies) and counts == {proxies["spec"]["replicas"]} else f"the pods of {path}"

    async def _add_members(self) -> str | None:
        pods = await self._read_pods()
        records = await self.cluster.node_records()
        if not records:
            return _describe(pods)
        await self.cluster.discover()
        for pod in pods:
            if pod.name in self.cluster.nodes:
                continue
            if pod.name not in records:
                return _describe([pod])
            self.progress(await change_node(self.cluster, NodeOperation.ADD, pod.name, self.progress))
        return None

    async def _replace_pods(self) -> str | None:
        pods = await self._read_pods()
        await self.cluster.discover()
        if (await self.cluster.read_policy()).paused:
            return "`holdfast resume`, because no pod may be replaced while the cluster is paused"
        primary = await self.cluster.find_serving_primary()
        pod = choose_pod_to_replace(pods, primary)
        if pod is None or not pod.is_running:
            unavailable = [pod for pod in pods if not pod.is_available]
            if unavailable:
                return _describe(unavailable)
            return "a primary" if primary is None or pod is not None else None
        if pod.name == primary and len(pods) > 1:
            await wait_for_switchover_target(self.cluster)
            self.progress(await switch_over(self.cluster, None, progress=self.progress))
            return f"{pod.name} to become a standby"
        return await self._evict(pod)

    async def _evict(self, pod: Pod) -> str:
        if not await self.api.evict(pod):
            return f"the disruption budget, to replace {pod.name}"
        return f"the replacement of {pod.name}"


def _is_observed(workload: Object) -> bool:
    """Return whether the status describes the current specification."""
    return bool(workload) and workload["status"].get("observedGeneration") == workload["metadata"]["generation"]


def _describe(pods: list[Pod]) -> str:
    text = ", ".join(f"{pod.name} ({pod.reason or 'not ready'})" for pod in pods)
    if any(pod.is_outdated and not pod.is_terminating for pod in pods):
        return f"{text}: see `holdfast status`. If a pod needs the new values to recover, delete it"
    return text
