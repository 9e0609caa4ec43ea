"""Requests to the Kubernetes API, with the pod's service account ("Accessing the Kubernetes API from a Pod")."""

import os
import re
from collections.abc import Collection
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp

from holdfast.core.model.errors import HoldfastError, HostEnvironmentError
from holdfast.features.deploy.kubernetes.types import Pod
from holdfast.features.deploy.timeouts import KubernetesTimeouts
from holdfast.system.security.tls import create_verifying_context
from holdfast.system.waiting import Wait

Object = dict[str, Any]

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_OWN_CONTAINERS = ("bootstrap", "db", "etcd")
_GROUPS = {"statefulsets": "apis/apps/v1", "deployments": "apis/apps/v1", "jobs": "apis/batch/v1"}


class ApiServer:
    """The objects of one namespace, by paths such as ``secrets/NAME``. Methods raise `HoldfastError`."""

    def __init__(self, namespace: str) -> None:
        try:
            host = os.environ["KUBERNETES_SERVICE_HOST"]
            port = os.environ["KUBERNETES_SERVICE_PORT"]
            context = create_verifying_context(_ACCOUNT / "ca.crt")
        except (KeyError, OSError) as error:
            raise HostEnvironmentError("there is no service account: only the chart's Jobs run this command") from error
        self._namespace = namespace
        self._http = aiohttp.ClientSession(
            f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}",
            connector=aiohttp.TCPConnector(ssl=context),
            timeout=aiohttp.ClientTimeout(total=KubernetesTimeouts.request_timeout_s),
        )

    async def aclose(self) -> None:
        await self._http.close()

    async def get(self, path: str) -> Object:
        """Return an object, which is empty if it does not exist."""
        return await self._request("GET", path, None, {HTTPStatus.NOT_FOUND})

    async def create(self, resource: str, body: Object) -> None:
        await self._request("POST", resource, body)

    async def patch(self, path: str, changes: Object) -> None:
        await self._request("PATCH", path, changes, content_type="application/merge-patch+json")

    async def create_again(self, path: str, deleted: Object) -> None:
        """Create an object like a deleted one, with fields that Helm may change ("Server-Side Apply")."""
        body = {key: deleted[key] for key in ("apiVersion", "kind", "spec")}
        body["metadata"] = {key: deleted["metadata"].get(key) for key in ("name", "labels", "annotations")}
        await self._request("PATCH", f"{path}?fieldManager=helm", body, content_type="application/apply-patch+yaml")

    async def delete(self, path: str, **options: object) -> None:
        await self._request("DELETE", path, options, {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT})

    async def evict(self, pod: Pod) -> bool:
        """Delete a pod unless it has been replaced or the disruption budget forbids it. Return whether it was."""
        body = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
        refusals = {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS}
        return bool(await self._request("POST", f"pods/{pod.name}/eviction", body, refusals))

    async def read_pod(self, name: str, revision: str) -> Pod:
        """Describe a pod of a StatefulSet whose current template has ``revision``. It need not exist."""
        pod = await self.get(f"pods/{name}")
        metadata = pod.get("metadata", {})
        status = pod.get("status", {})
        conditions = {condition["type"]: condition for condition in status.get("conditions", ())}
        containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
        states = [container["state"] for container in containers]
        own_states = [container["state"] for container in containers if container["name"] in _OWN_CONTAINERS]
        reasons = (state["waiting"].get("reason", "") for state in states if "waiting" in state)
        return Pod(
            name=name,
            uid=metadata.get("uid", ""),
            is_outdated=metadata.get("labels", {}).get("controller-revision-hash", revision) != revision,
            is_ready=conditions.get("Ready", {}).get("status") == "True",
            is_running=any("running" in state for state in own_states),
            is_terminating="deletionTimestamp" in metadata,
            reason=next(reasons, conditions.get("PodScheduled", {}).get("message", "")),
        )

    async def list_claims(self, stateful_set: str) -> dict[str, Object]:
        """Return the volume claims that a StatefulSet would use, with or without its labels."""
        claims = {claim["metadata"]["name"]: claim for claim in (await self.get("persistentvolumeclaims"))["items"]}
        prefix = f"data-{stateful_set}-"
        return {name: claims[name] for name in claims if name.startswith(prefix) and name[len(prefix) :].isdigit()}

    async def list_clusters(self) -> set[tuple[str, str]]:
        """Return the cluster's name and the release's name for each cluster with a StatefulSet or a labelled claim."""
        clusters = set()
        for resource, pattern in (
            ("statefulsets", r"(.+)-(db|etcd)"),
            ("persistentvolumeclaims", r"data-(.+)-(db|etcd)-\d+"),
        ):
            for item in (await self.get(resource))["items"]:
                # Argo CD can replace the labels of a StatefulSet, but not those of its pods.
                labels = item["spec"].get("template", item)["metadata"].get("labels", {})
                match = re.fullmatch(pattern, item["metadata"]["name"])
                instance = labels.get("app.kubernetes.io/instance")
                if match and instance and labels.get("app.kubernetes.io/name") == "holdfast":
                    clusters.add((match[1], instance))
        return clusters

    async def _request(
        self,
        method: str,
        path: str,
        body: Object | None,
        empty_on: Collection[int] = (),
        content_type: str = "application/json",
    ) -> Object:
        url = f"/{_GROUPS.get(path.partition('/')[0], 'api/v1')}/namespaces/{self._namespace}/{path}"
        wait = Wait(KubernetesTimeouts.api_outage_timeout_s, poll_s=KubernetesTimeouts.poll_interval_s)
        while True:
            token = (_ACCOUNT / "token").read_text()  # the kubelet rotates it
            headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type}
            is_transient = True
            try:
                async with self._http.request(method, url, json=body, headers=headers) as response:
                    if response.status in empty_on:
                        return {}
                    result: Object = await response.json()
                if response.ok:
                    return result
                reason = result.get("message")
                is_transient = response.status >= HTTPStatus.TOO_MANY_REQUESTS
            except (aiohttp.ClientError, TimeoutError) as error:
                reason = str(error) or "timed out"
            if not is_transient or not await wait.pause():
                raise HoldfastError(f"the request {method} {path} failed: {reason}. Correct that, and run Helm again")
