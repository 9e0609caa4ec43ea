"""The codes of refusals, from agents of this version and of 0.3.0."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from holdfast.api.refusals import read_refusal_code
from holdfast.api.rehearsal.agents import TokenUse, plan_agent
from holdfast.api.service import build_error_response
from holdfast.core.model.errors import BusyError, HoldfastError, PostgresError, RefusalCode
from holdfast.postgres.session import ResponseTimeoutError
from tests.support.agent.context import fake


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ("the primary or the cluster state is changing: try again", RefusalCode.TRY_AGAIN),
        ("the cluster state changed during the request: check `holdfast status` and try again", RefusalCode.TRY_AGAIN),
        ("could not promote the region: too few nodes of region dr could confirm the commits", RefusalCode.TRY_AGAIN),
        ("no agent or witness named n4 responds to the primary: start it", RefusalCode.NO_AGENT),
        ("PostgreSQL did not answer within 1000 ms", RefusalCode.BUSY),
        ("n4 has an alarm", ""),
    ],
)
def test_message_counts_only_if_the_agent_sends_no_code(message: str, code: str) -> None:
    assert read_refusal_code({"ok": False, "message": message}) == code
    assert read_refusal_code({"ok": False, "message": message, "code": ""}) == ""


@pytest.mark.parametrize(("error", "is_busy"), [(ResponseTimeoutError("slow"), True), (PostgresError("denied"), False)])
async def test_rehearsal_learns_that_the_server_of_an_agent_is_busy(error: HoldfastError, is_busy: bool) -> None:
    async def handle(request: web.Request) -> web.Response:
        return build_error_response(error)

    application = web.Application()
    application.router.add_get("/v1/role", handle)
    async with TestServer(application) as server:
        record = fake(api_url=f"http://{server.host}:{server.port}", member=fake(node="n2"))
        use = TokenUse("api.auth_token_file", fake(headers={}), "GET", "/role")
        with pytest.raises(HoldfastError, match=str(error)) as raised:
            await plan_agent(record, None, [use], None).attempt(True)
    assert isinstance(raised.value, BusyError) is is_busy
