"""Repetition of ``hooks.on_role_change``, and the verification of webhooks."""

import asyncio
import hashlib
import hmac
import ssl
from pathlib import Path

import pytest
import trustme
from aiohttp import test_utils, web

from holdfast.agent.hooks import MAX_PENDING_CHANGES, RoleChange, RoleChangeHooks, sign
from holdfast.core.config.settings import HookSettings, WebhookSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.secret import Secret
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.context import returning
from tests.support.ha.builders import TIMEOUTS
from tests.support.simulated_time import in_simulated_time, running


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


WEBHOOK = HookSettings(webhooks=(WebhookSettings(url=Secret("http://hook/secret")),), max_attempts=3)


@pytest.mark.parametrize(
    ("answers", "is_delivered"),
    [
        ([204], True),
        ([TimeoutError(), 500, 200], True),
        ([302, OSError("http://hook/secret"), ValueError("http://hook/secret")], False),
        ([ConfigurationError("no key")], False),
    ],
)
@in_simulated_time
async def test_webhook_is_repeated_unless_its_configuration_is_wrong(
    monkeypatch: pytest.MonkeyPatch, answers: list[object], is_delivered: bool
) -> None:
    event_log = EventLog(MemoryDcs("main"), "n1", TIMEOUTS)
    hooks = RoleChangeHooks(WEBHOOK, "main", "n1", event_log, 30_000)
    remaining = list(answers)
    monkeypatch.setattr(hooks, "_post_once", returning(lambda webhook, change: remaining.pop(0)))
    async with running(hooks.run()):
        hooks.set_role("primary", 2)
        hooks.set_role("primary", 3)
        await asyncio.sleep(60)
    (event,) = event_log.recent
    assert (remaining, event.epoch, event.detail["ok"], event.detail["target"]) == ([], 2, is_delivered, "webhook 1")
    assert "secret" not in str(event.detail)


def test_oldest_change_is_dropped_from_a_full_queue() -> None:
    hooks = RoleChangeHooks(WEBHOOK, "main", "n1", EventLog(MemoryDcs("main"), "n1", TIMEOUTS), 30_000)
    for epoch in range(MAX_PENDING_CHANGES + 1):
        hooks.set_role(("standby", "primary")[epoch % 2], epoch)
    first = hooks._pending.get_nowait()
    assert (first.epoch, first.former_role, first.role) == (1, "standby", "primary")


def test_signature_ignores_white_space_around_the_secret(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="secret_file"):
        sign(b"{}", tmp_path / "key")
    (tmp_path / "key").write_text("key\n")
    assert sign(b"{}", tmp_path / "key") == "sha256=" + hmac.new(b"key", b"{}", hashlib.sha256).hexdigest()
