"""Repetition of ``hooks.on_role_change``, and the verification of webhooks."""

import ssl
from pathlib import Path

import pytest
import trustme
from aiohttp import test_utils, web

from holdfast.agent.hooks import RoleChange, RoleChangeHooks
from holdfast.core.config.settings import HookSettings, WebhookSettings
from holdfast.core.model.secret import Secret
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import TIMEOUTS


@pytest.mark.parametrize(("is_outdated", "limits_s"), [(False, [0.02, 0.04]), (True, [0.02])])
async def test_hanging_hook_is_repeated_unless_the_role_has_changed(is_outdated: bool, limits_s: list[float]) -> None:
    event_log = EventLog(MemoryDcs("main"), "n1", TIMEOUTS)
    settings = HookSettings(on_role_change=("sleep", "600"), timeout_s=0.02, max_attempts=2)
    hooks = RoleChangeHooks(settings, "main", "n1", event_log, 30_000)
    if is_outdated:
        hooks.set_role("stopped", 2)
    await hooks._run_command(RoleChange("main", "n1", "primary", "standby", 2, 0))
    outcomes = [event.detail["outcome"] for event in event_log.recent]
    assert outcomes == [f"killed after {limit_s} s (timeout)" for limit_s in limits_s]


@pytest.mark.parametrize("is_trusted", [False, True])
async def test_webhook_is_verified_with_system_authorities_that_aiohttp_lacks(
    is_trusted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = trustme.CA()
    bundle = tmp_path / "system.crt"
    (authority if is_trusted else trustme.CA()).cert_pem.write_to_path(bundle)
    monkeypatch.setenv("SSL_CERT_FILE", str(bundle))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)

    async def handle(request: web.BaseRequest) -> web.Response:
        return web.Response()

    server = test_utils.RawTestServer(handle)
    await server.start_server(ssl=context)
    async with server:
        event_log = EventLog(MemoryDcs("main"), "n1", TIMEOUTS)
        settings = HookSettings(webhooks=(WebhookSettings(url=Secret(str(server.make_url("/")))),), max_attempts=1)
        hooks = RoleChangeHooks(settings, "main", "n1", event_log, 30_000)
        await hooks._post_all(RoleChange("main", "n1", "primary", "standby", 2, 0))
    assert [event.detail["ok"] for event in event_log.recent] == [is_trusted]
