"""A model of one Kubernetes namespace behind the real `ApiServer`, for tests in simulated time.

It has no disruption budget unless a test sets one, so that the Jobs alone must keep the quorum.
"""

import asyncio
import contextlib
import itertools
import marshal
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, cast

from holdfast.features.deploy.kubernetes.api_server import ApiServer, Object
from holdfast.features.deploy.kubernetes.rules import parse_quantity
from holdfast.features.deploy.kubernetes.types import Release

RELEASE = Release(
    name="pg",
    instance="pg",
    namespace="shop",
    cluster_domain="cluster.local",
    node_count=3,
    storage={"db": "1Gi", "etcd": "1Gi"},
    user="app",
    database="app",
    declaration={},
)
LABELS = {"app.kubernetes.io/name": "holdfast", "app.kubernetes.io/instance": "pg"}
STEP_S = 1.5
"""The time that a controller takes for each step, which exceeds the Jobs' poll interval."""
_GROUPS = {"statefulsets": "apis/apps/v1", "deployments": "apis/apps/v1", "jobs": "apis/batch/v1"}


class Killed(BaseException):
    """The end of a Job's process."""


@dataclass
class Response:
    status: int
    body: Object

    @property
    def ok(self) -> bool:
        return self.status < 400

    async def json(self) -> Object:
        return clone(self.body)


def clone(value: Object) -> Object:
    return cast(Object, marshal.loads(marshal.dumps(value)))  # several times faster than deepcopy


def later(action: Callable[..., object], *arguments: object, delay_s: float = STEP_S) -> None:
    asyncio.get_running_loop().call_later(delay_s, action, *arguments)


def _merge(target: Object, changes: Object) -> None:
    for key, value in changes.items():
        if isinstance(value, dict):
            _merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


class Namespace:
    def __init__(self) -> None:
        self.objects: dict[str, Object] = {}
        self.changes: list[str] = []
        """The path of each object that a request has changed."""
        self.after_change: Callable[[], object] = tuple
        self.before_pod_deletion: Callable[[str], object] = len
        self.failures: list[Response | Exception] = []
        """The outcomes of the next requests."""
        self.allows_eviction = True
        self.defects: dict[tuple[str, str], str] = {}
        """By pod and revision, ``crashes`` or ``unready``."""
        self.api = ApiServer.__new__(ApiServer)
        self.api._namespace = "shop"
        self.api._http = cast(Any, self)
        self._numbers = itertools.count(100)

    def install(self, release: Release, revision: str) -> None:
        """Do the work of Helm between the two Jobs. It cannot change the template of the claims."""
        for component, size in release.storage.items():
            path = f"statefulsets/pg-{component}"
            spec = {
                "template": {"metadata": {"labels": LABELS}},
                "volumeClaimTemplates": [{"spec": {"resources": {"requests": {"storage": size}}}}],
            }
            metadata = {"name": f"pg-{component}", "labels": LABELS, "annotations": {"owner": "helm"}}
            new = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec, "status": {}}
            stateful_set = self.objects.setdefault(path, new)
            template = stateful_set["spec"]["volumeClaimTemplates"][0]
            assert parse_quantity(template["spec"]["resources"]["requests"]["storage"]) == parse_quantity(size)
            stateful_set["metadata"]["generation"] = f"{revision}-{release.node_count}"
            later(self._observe, stateful_set, revision, release.list_members(component))
        proxies = self.objects.setdefault("deployments/pg-proxy", {"spec": {"replicas": 2}})
        proxies["metadata"] = {"generation": revision}
        status = {"observedGeneration": revision, "replicas": 2, "updatedReplicas": 2, "readyReplicas": 2}
        later(proxies.update, {"status": status})

    def _observe(self, stateful_set: Object, revision: str, pods: list[str]) -> None:
        stateful_set["status"] = {
            "observedGeneration": stateful_set["metadata"]["generation"],
            "updateRevision": revision,
        }
        for name in self.list_names(f"pods/{stateful_set['metadata']['name']}"):
            if name not in pods:
                del self.objects[f"pods/{name}"]
        for name in pods:
            if f"pods/{name}" not in self.objects:
                self._create_pod(name)

    def _create_pod(self, name: str) -> None:
        stateful_set = self.objects[f"statefulsets/{name.rpartition('-')[0]}"]
        revision = stateful_set["status"]["updateRevision"]
        claim = clone(stateful_set["spec"]["volumeClaimTemplates"][0])
        claim |= {"metadata": {"name": f"data-{name}", "labels": LABELS}, "status": {"phase": "Bound"}}
        self.objects.setdefault(f"persistentvolumeclaims/data-{name}", claim)
        container = {"name": name.split("-")[1], "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
        metadata = {
            "name": name,
            "uid": f"{revision}-{next(self._numbers)}",
            "labels": {"controller-revision-hash": revision},
        }
        status: Object = {"containerStatuses": [container]}
        self.objects[f"pods/{name}"] = {"metadata": metadata, "status": status}
        defect = self.defects.get((name, revision))
        if defect != "crashes":
            later(container.update, {"state": {"running": {}}})
        if defect is None:
            later(status.update, {"conditions": [{"type": "Ready", "status": "True"}]}, delay_s=2 * STEP_S)

    def list_names(self, prefix: str) -> list[str]:
        return sorted(path.partition("/")[2] for path in self.objects if path.startswith(prefix))

    def is_ready(self, name: str) -> bool:
        pod = self.objects.get(f"pods/{name}")
        return pod is not None and "conditions" in pod["status"] and "deletionTimestamp" not in pod["metadata"]

    def list_revisions(self) -> dict[str, str]:
        pods = (self.objects[f"pods/{name}"]["metadata"] for name in self.list_names("pods/"))
        return {pod["name"]: pod["labels"]["controller-revision-hash"] for pod in pods}

    def record_change(self, path: str) -> None:
        self.changes.append(path)
        self.after_change()

    @contextlib.asynccontextmanager
    async def request(self, method: str, url: str, json: Any, headers: dict[str, str]) -> AsyncIterator[Response]:
        if self.failures:
            failure = self.failures.pop(0)
            if isinstance(failure, Exception):
                raise failure
            yield failure
            return
        group, _, target = url.partition("/namespaces/shop/")
        path, _, query = target.partition("?")
        assert group == f"/{_GROUPS.get(path.partition('/')[0], 'api/v1')}"
        if method == "GET":
            yield self._get(path)
            return
        if method == "POST" and "/" not in path:
            path = f"{path}/{json['metadata']['name']}"
        status = self._change(f"{method} {headers['Content-Type']} {query}".strip(), path, clone(json))
        if status == 200:
            self.record_change(path.removesuffix("/eviction"))
        yield Response(status, {"kind": "Status", "message": f"status {status}"})

    def _get(self, path: str) -> Response:
        if "/" not in path:
            return Response(200, {"items": [self.objects[f"{path}/{name}"] for name in self.list_names(f"{path}/")]})
        return Response(200, self.objects[path]) if path in self.objects else Response(404, {"message": "not found"})

    def _change(self, request: str, path: str, body: Object) -> int:
        if "stringData" in body:
            body["data"] = {key: b64encode(text.encode()).decode() for key, text in body.pop("stringData").items()}
        if path.startswith("configmaps/"):
            assert all(isinstance(value, str) for value in body["data"].values())
        match request:
            case "POST application/json" if path.endswith("/eviction"):
                return (
                    self._delete(path.removesuffix("/eviction"), body["deleteOptions"]) if self.allows_eviction else 429
                )
            case "POST application/json" | "PATCH application/apply-patch+yaml fieldManager=helm":
                if path in self.objects:
                    return 409
                self.objects[path] = body | {"status": {}}
            case "PATCH application/merge-patch+json":
                if path not in self.objects:
                    return 404
                _merge(self.objects[path], body)
            case _:
                assert request == "DELETE application/json"
                return self._delete(path, body)
        return 200

    def _delete(self, path: str, options: Object) -> int:
        resource, _, name = path.partition("/")
        if path not in self.objects:
            return 404
        metadata = self.objects[path]["metadata"]
        if resource != "pods":
            # Only a foreground deletion waits for the Job's process, and any other policy would delete the servers.
            assert (resource, options["propagationPolicy"]) in (("jobs", "Foreground"), ("statefulsets", "Orphan"))
        elif options["preconditions"]["uid"] != metadata["uid"]:
            return 409
        if "deletionTimestamp" not in metadata:
            if resource == "pods":
                self.before_pod_deletion(name)
                later(self._create_pod, name)
            else:
                later(self.objects.pop, path)
            metadata["deletionTimestamp"] = "now"
        return 200
