"""Secrets in settings appear in no dump, error message or event."""

import base64
import pickle

import pytest
from aiohttp import test_utils, web

from holdfast.agent.hooks import RoleChange, RoleChangeHooks
from holdfast.core.config.settings import DcsSettings, HookSettings, NodeSettings, WebhookSettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.secret import REVEAL, Secret, redact_text
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.event_log import EventLog
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.redaction import redact_configuration
from holdfast.system.commands import run_command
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
        ("dcs", "endpoints", '["root:canary@host:2379"]'),
        ("backup", "s3_endpoint", '"key:canary@host"'),
    ],
)
def test_error_does_not_repeat_a_secret(section: str, name: str, value: str) -> None:
    with pytest.raises(ConfigurationError, match=f"setting {section}.{name}") as raised:
        parse_settings(f"[{section}]\n{name} = {value}", NodeSettings, "n1.toml")
    assert "canary" not in str(raised.value)


def test_password_in_a_url_that_messages_name_is_removed() -> None:
    capture = CaptureSettings(upload_url="ssh://user:can@ary@host/a:b@c", s3_endpoint="https://key:canary@host:1")
    assert (capture.upload_url, capture.s3_endpoint) == ("ssh://user@host/a:b@c", "https://key@host:1")


async def test_password_in_an_endpoint_is_hidden_and_still_sent() -> None:
    received = []

    async def handle(request: web.BaseRequest) -> web.Response:
        received.append(request.headers.get("Authorization"))
        return web.Response(status=503)

    async with test_utils.RawTestServer(handle) as server:
        given = DcsSettings(endpoints=(f"http://ops:canary%21@127.0.0.1:{server.port}",))
        settings = DcsSettings.model_validate(given.model_dump(mode="json", exclude_unset=True, context=REVEAL))
        dcs = EtcdDcs(settings, "main", Timeouts())
        with pytest.raises(HoldfastError) as raised:
            await dcs.read_events()
        await dcs.close()
    assert set(received) == {f"Basic {base64.b64encode(b'ops:canary!').decode()}"}
    assert "canary" not in f"{raised.value} {settings} {settings.model_dump_json()}"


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


@pytest.mark.parametrize(
    "output",
    [
        "could not connect to postgresql://ops:canary@host/app",
        "amqp://ops:can@canary@host refused",
        "redis://:canary@host",
        "postgresql://host/app?password=canary",
        "host=db password=canary",
        "HTTPS://host/canary",
        "+ PGPASSWORD='a canary' psql",
        'secret_key="canary"',
    ],
)
async def test_output_of_a_command_does_not_show_passwords(output: str) -> None:
    result = await run_command(("echo", output), {}, 30, 30_000)
    assert "last output" in result.message
    assert "canary" not in result.message


def test_captures_do_not_show_the_path_of_a_url() -> None:
    assert redact_text(f"curl {URL} -s") == "curl http://host -s"
    assert redact_configuration(f"archive_command = 'curl {URL}'\n") == "archive_command = 'curl http://host'\n"
