"""Secrets in settings appear in no dump, error message or event."""

from __future__ import annotations

import pickle

import pytest
from aiohttp import test_utils, web

from holdfast.agent.hooks import RoleChange, RoleChangeHooks
from holdfast.core.config.settings import HookSettings, NodeSettings, WebhookSettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.secret import REVEAL, Secret
from holdfast.dcs.event_log import EventLog
from holdfast.postgres.redaction import redact_configuration, redact_text
from holdfast_lab.memory_dcs import MemoryDcs

URL = "http://ops:canary@host/canary?key=canary"


def test_secret_is_shown_only_on_request() -> None:
    hooks = HookSettings.model_validate({"webhooks": [{"url": URL}], "on_role_change": ["notify"]})
    url = hooks.webhooks[0].url
    assert "canary" not in f"{url} {url!r} {hooks} {hooks!r} {hooks.model_dump()} {hooks.model_dump_json()}"
    assert HookSettings.model_validate(hooks.model_dump()) == hooks
    assert pickle.loads(pickle.dumps(hooks)) == hooks
    assert hooks.model_dump(mode="json", context=REVEAL)["webhooks"][0]["url"] == URL


@pytest.mark.parametrize(
    ("section", "name", "value"),
    [
        ("hooks", "webhooks", '[{ url = "host/canary" }]'),
        ("hooks", "webhooks", f'"{URL}"'),
        ("fencing", "command", '"ipmitool -P canary"'),
        ("dcs", "endpoints", '["http://root:canary@host:2379"]'),
        ("dcs", "endpoints", '["root:canary@host:2379"]'),
        ("backup", "s3_endpoint", '"https://key:canary@host"'),
        ("capture", "upload_url", '"ssh://user:canary@host/captures"'),
    ],
)
def test_error_does_not_repeat_a_secret(section: str, name: str, value: str) -> None:
    with pytest.raises(ConfigurationError, match=f"setting {section}.{name}") as raised:
        parse_settings(f"[{section}]\n{name} = {value}", NodeSettings, "n1.toml")
    assert "canary" not in str(raised.value)


async def test_events_of_hooks_do_not_show_urls() -> None:
    async def handle(request: web.BaseRequest) -> web.Response:
        return (
            web.Response(status=307, headers={"Location": request.path}) if "loop" in request.path else web.Response()
        )

    async with test_utils.RawTestServer(handle) as server:
        base = f"http://ops:canary@127.0.0.1:{server.port}/canary"
        urls = base, f"{base}/loop", "http://127.0.0.1:1/canary", "http://[/canary", "http://a..b/canary"
        webhooks = tuple(WebhookSettings(url=Secret(url)) for url in urls)
        settings = HookSettings(webhooks=webhooks, on_role_change=("echo", URL), max_attempts=1)
        event_log = EventLog(MemoryDcs("main"), "n1", Timeouts())
        hooks = RoleChangeHooks(settings, "main", "n1", event_log, 30_000)
        change = RoleChange("main", "n1", "primary", "standby", 2, 0)
        await hooks._run_command(change)
        await hooks._post_all(change)
    assert [event.detail["ok"] for event in event_log.recent] == [True, True, False, False, False, False]
    assert "canary" not in str(event_log.recent)


def test_captures_do_not_show_the_path_of_a_url() -> None:
    assert redact_text(f"curl {URL} -s") == "curl http://host -s"
    assert redact_configuration(f"archive_command = 'curl {URL}'\n") == "archive_command = 'curl http://host'\n"
