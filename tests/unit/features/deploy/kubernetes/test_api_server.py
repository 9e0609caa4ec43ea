"""The Jobs' client of the Kubernetes API."""

import asyncio
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from holdfast.core.model.errors import HoldfastError, HostEnvironmentError
from holdfast.features.deploy.kubernetes.api_server import ApiServer
from holdfast.features.deploy.kubernetes.types import Pod
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.tls import get_server_context
from tests.support.features.deploy.kubernetes import LABELS, Namespace, Response
from tests.support.simulated_time import in_simulated_time
from tests.support.tls import write_credentials

pytestmark = pytest.mark.usefixtures("service_account")

ABSENT = Pod("p", "", is_outdated=False, is_ready=False, is_running=False, is_terminating=False)
RUNNING: dict[str, Any] = {"running": {}}
PULLING = {"waiting": {"reason": "ErrImagePull"}}


async def test_request_uses_the_ca_and_the_current_token_of_the_pod(
    service_account: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def echo(request: web.BaseRequest) -> web.Response:
        return web.json_response({request.path: request.headers["Authorization"]})

    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "1")
    with pytest.raises(HostEnvironmentError):
        ApiServer("shop")
    tls = write_credentials(service_account, CertificateAuthority.create("test"))
    (service_account / "ca.crt").write_text(tls.ca_file.read_text())
    monkeypatch.delenv("KUBERNETES_SERVICE_PORT")
    with pytest.raises(HostEnvironmentError):
        ApiServer("shop")
    server = RawTestServer(echo)
    await server.start_server(ssl=get_server_context(tls))
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    async with server, aclosing(ApiServer("shop")) as api:
        assert await api.get("pods/p") == {"/api/v1/namespaces/shop/pods/p": "Bearer first"}
        (service_account / "token").write_text("second")
        assert await api.get("jobs/j") == {"/apis/batch/v1/namespaces/shop/jobs/j": "Bearer second"}


@pytest.mark.parametrize(
    ("failure", "reason"),
    [
        (Response(429, {"message": "throttled"}), "throttled"),
        (Response(503, {"message": "starting"}), "starting"),
        (aiohttp.ClientConnectionError("refused"), "refused"),
        (TimeoutError(), "timed out"),
    ],
)
@in_simulated_time
async def test_outage_is_endured_for_five_minutes(failure: Response | Exception, reason: str) -> None:
    namespace = Namespace()
    namespace.failures = [failure] * 2
    await namespace.api.create("secrets", {"metadata": {"name": "s"}})
    assert namespace.changes == ["secrets/s"]
    namespace.failures = [failure] * 310
    with pytest.raises(HoldfastError, match=f"GET secrets/s .*{reason}"):
        await namespace.api.get("secrets/s")
    assert asyncio.get_running_loop().time() == pytest.approx(302, abs=2)


@pytest.mark.parametrize("status", [401, 403, 409, 422])
@in_simulated_time
async def test_refusal_is_neither_repeated_nor_taken_for_absence(status: int) -> None:
    namespace = Namespace()
    namespace.failures = [Response(status, {"message": "refused"})]
    with pytest.raises(HoldfastError, match="refused"):
        await namespace.api.get("configmaps/pg-state")


@in_simulated_time
async def test_successor_of_a_pod_is_not_deleted_in_its_place() -> None:
    namespace = Namespace()
    assert not await namespace.api.evict(ABSENT)
    namespace.objects["pods/p"] = {"metadata": {"uid": "new"}}
    await namespace.api.delete("pods/p", preconditions={"uid": "old"})
    assert not await namespace.api.evict(replace(ABSENT, uid="old"))
    assert namespace.changes == []


@pytest.mark.parametrize(
    ("metadata", "status", "expected"),
    [
        ({}, {}, {}),
        ({"uid": "7", "labels": {"controller-revision-hash": "new"}}, {}, {"uid": "7"}),
        ({"labels": {"controller-revision-hash": "old"}}, {}, {"is_outdated": True}),
        ({"deletionTimestamp": "now"}, {}, {"is_terminating": True}),
        ({}, {"conditions": [{"type": "Ready", "status": "True"}]}, {"is_ready": True}),
        ({}, {"conditions": [{"type": "Ready", "status": "Unknown"}]}, {}),
        ({}, {"conditions": [{"type": "Ready", "status": "False"}, {"type": "Initialized", "status": "True"}]}, {}),
        ({}, {"conditions": [{"type": "PodScheduled", "message": "no node"}]}, {"reason": "no node"}),
        ({}, {"initContainerStatuses": [{"name": "bootstrap", "state": RUNNING}]}, {"is_running": True}),
        (
            {},
            {"containerStatuses": [{"name": "logs", "state": RUNNING}, {"name": "db", "state": PULLING}]},
            {"reason": "ErrImagePull"},
        ),
    ],
)
@in_simulated_time
async def test_pod_is_described_by_its_own_containers(
    metadata: dict[str, Any], status: dict[str, Any], expected: dict[str, Any]
) -> None:
    namespace = Namespace()
    assert await namespace.api.read_pod("p", "new") == ABSENT
    namespace.objects["pods/p"] = {"metadata": metadata, "status": status}
    assert await namespace.api.read_pod("p", "new") == replace(ABSENT, **expected)


@in_simulated_time
async def test_claims_are_found_by_name_and_clusters_by_label() -> None:
    namespace = Namespace()
    claims = {
        "data-pg-db-0": {},
        "data-pg-db-12": {"app.kubernetes.io/name": "holdfast"},
        "data-pg-db-copy-etcd-0": LABELS,
        "data-my-db-0": LABELS | {"app.kubernetes.io/name": "mysql"},
        "backups": LABELS,
    }
    for name, labels in claims.items():
        namespace.objects[f"persistentvolumeclaims/{name}"] = {"metadata": {"name": name, "labels": labels}, "spec": {}}
    namespace.objects["statefulsets/shop-db"] = {
        "metadata": {"name": "shop-db", "labels": LABELS | {"app.kubernetes.io/instance": "argo"}},
        "spec": {"template": {"metadata": {"labels": LABELS}}},
    }
    assert list(await namespace.api.list_claims("pg-db")) == ["data-pg-db-0", "data-pg-db-12"]
    assert await namespace.api.list_clusters() == {("pg-db-copy", "pg"), ("shop", "pg")}
