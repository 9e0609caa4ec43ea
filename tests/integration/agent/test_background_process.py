"""A real background process with small services, and the test as its agent."""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import pytest
from aiohttp import web

from holdfast.agent.background.child import BackgroundServices, run_child
from holdfast.agent.background.context import BackgroundContext
from holdfast.agent.background.interface import (
    REQUESTER_HEADER,
    AgentState,
    Role,
    ServerAccess,
)
from holdfast.agent.background.process import MAX_REQUESTS_PER_ROUTE, BackgroundProcess
from holdfast.agent.findings import HealthFindings
from holdfast.agent.operator_requests import CURRENT_REQUESTER, IS_REQUESTER_CONNECTED
from holdfast.api.service import ServiceRoute, identify_requester
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.requester import USER_HEADER
from holdfast.core.model.secret import Secret
from holdfast.core.model.topology import ClusterTopology
from holdfast.dcs.event_log import EventLog
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import run_executable
from holdfast.postgres.session import NotAcceptingError
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.services import OptionalServices
from holdfast.system.sockets import listen
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.memory_dcs import MemoryDcs
from holdfast_lab.sandbox.processes import ProcessHandle
from tests.unit.agent.test_run import build_settings

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
TIMEOUTS = BackgroundTimeouts(heartbeat_interval_ms=20, exit_ms=30_000, metrics_wait_ms=30_000)
ALARM = Finding("archiver_failing", Severity.ALARM, "found by the child")


def create_services(directory: Path, context: BackgroundContext) -> BackgroundServices:
    async def handle(request: web.Request) -> web.Response:
        answer = {
            "serves_writes": context.serves_writes(),
            "parameters": context.instance.configuration.node_parameters,
            "requester": asdict(identify_requester(request)),
            "query": dict(request.query),
            "body_bytes": len(await request.content.read()),
            "pid": await run_on_disk_thread(os.getpid),
        }
        if "program" in request.query:
            await run_executable(["sh", "-c", "sleep 100 & wait"], None)
        if "report" in request.query:
            context.event_log.record("table.rescued", context.epoch, reason="test")
            context.replace_findings("test", [ALARM])
            try:
                await context.call("a request")
            except PostgresError as error:
                answer["error"] = str(error)
        return web.json_response(answer, status=202)

    async def follow_role() -> None:
        try:
            while context.serves_writes():
                (directory / "acted").touch()
                await asyncio.sleep(0.01)
        finally:
            (directory / "ended").touch()

    return BackgroundServices([follow_role], [ServiceRoute("POST", "/test", handle)], lambda: b"up 1", dict)


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def refuse(request: object) -> object:
    raise NotAcceptingError(f"refused {request}", starting=True)


class Parent:
    def __init__(self, directory: Path, timeouts: BackgroundTimeouts) -> None:
        self.settings = settings = build_settings(directory)
        self.events = EventLog(MemoryDcs("main"), "n1", settings.timeouts)
        self.findings = HealthFindings(self.events, lambda: 1)
        installation = Installation(directory, (17, 0), "setting")
        self.state = AgentState(
            epoch=1,
            role=Role(serves_writes=True),
            policy=DEFAULT_POLICY,
            topology=ClusterTopology("main"),
            nodes=(),
            leader=None,
            server=ServerAccess(None, settings.postgres, installation, Secret(""), ClusterConfig(), {}),
            cluster_state=None,
            shared={},
            is_short_of_resources=False,
        )
        main = partial(run_child, settings, partial(create_services, directory), timeouts)
        self.process = BackgroundProcess(main, lambda: self.state, refuse, self.events, self.findings, timeouts)

    @property
    def child(self) -> psutil.Process:
        assert self.process.pid is not None
        return psutil.Process(self.process.pid)

    def has_finding(self, code: str) -> bool:
        return any(finding.code == code for finding in self.findings.current)

    async def post(self, query: str = "", body: bytes = b"", **headers: str) -> dict[str, Any]:
        url = f"http://127.0.0.1:{self.settings.api.port}/v1/test?{query}"
        async with aiohttp.request("POST", url, data=body, headers={"Authorization": "Bearer t", **headers}) as reply:
            return {"status": reply.status, **await reply.json()}


@contextlib.asynccontextmanager
async def run_parent(directory: Path, timeouts: BackgroundTimeouts = TIMEOUTS) -> AsyncIterator[Parent]:
    await run_on_disk_thread(os.getpid)  # leaves an idle thread, which the child does not have
    parent = Parent(directory, timeouts)
    route = ServiceRoute("POST", "/test", parent.process.forward)
    server = HttpServer({}, [HttpRoute(route.method, route.path, route.handler, ["t"])])
    services = OptionalServices(parent.settings.timeouts, partial(parent.findings.replace, "services"))
    task = asyncio.create_task(services.run(parent.process.run))
    try:
        await server.start(await listen(["127.0.0.1"], parent.settings.api.port, 100))
        await wait_until(lambda: parent.process.pid)
        assert (await parent.post())["serves_writes"]
        yield parent
    finally:
        await cancel_and_wait(task)
        await server.stop()


async def test_request_reaches_the_child_with_its_body_and_an_unforgeable_requester(tmp_path: Path) -> None:
    async with run_parent(tmp_path) as parent:
        headers = {USER_HEADER: "zoë", REQUESTER_HEADER: '["root", "10.0.0.1", null, "admin"]'}
        answer = await parent.post("a=b%26c+d", bytes(900_000), **headers)
        assert (answer["status"], answer["query"], answer["body_bytes"]) == (202, {"a": "b&c d"}, 900_000)
        assert answer["requester"] == {"user": "zoë", "address": "127.0.0.1", "origin": None, "certificate_name": None}
        assert answer["pid"] == parent.child.pid
        assert parent.child.nice() > min(18, psutil.Process().nice())


async def test_child_refuses_connections_of_other_processes(tmp_path: Path) -> None:
    client = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect('\\0' + sys.argv[1]); print(s.recv(1))"
    async with run_parent(tmp_path) as parent, asyncio.timeout(30):
        (name,) = {str(c.laddr)[1:] for c in parent.child.net_connections("unix") if str(c.laddr).startswith("@")}
        other = await asyncio.create_subprocess_exec(sys.executable, "-c", client, name, stdout=asyncio.subprocess.PIPE)
        assert (await other.communicate())[0] == b"b''\n"


async def test_child_keeps_no_file_of_the_agent_and_cleans_up_when_stopped(tmp_path: Path) -> None:
    with (tmp_path / "watchdog").open("w") as device:
        async with run_parent(tmp_path) as parent:
            child = parent.child
            assert device.name not in [file.path for file in child.open_files()]
    assert (tmp_path / "ended").exists()
    await wait_until(lambda: not child.is_running())


async def test_child_is_replaced_when_the_node_selects_another_major_version(tmp_path: Path) -> None:
    async with run_parent(tmp_path) as parent:
        former_pid = parent.child.pid
        server = replace(parent.state.server, installation=Installation(tmp_path, (15, 0), "system"))
        parent.state = replace(parent.state, server=server)
        parent.process.on_state_changed()
        await wait_until(lambda: parent.process.pid not in (None, former_pid))
        assert (await parent.post())["pid"] == parent.child.pid
        assert not parent.findings.current


async def test_resumed_child_sees_the_role_and_the_settings_that_changed_meanwhile(tmp_path: Path) -> None:
    async with run_parent(tmp_path) as parent:
        parent.child.suspend()
        requests = [asyncio.create_task(parent.post()) for _ in range(MAX_REQUESTS_PER_ROUTE + 1)]
        (refused,), waiting = await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
        assert refused.result()["status"] == 503
        for number in range(5):
            server = replace(parent.state.server, node_parameters={"work_mem": f"{number}MB"})
            parent.state = replace(parent.state, role=Role(), server=server)
            parent.process.on_state_changed()
            await asyncio.sleep(0)
        parent.child.resume()
        for answer in await asyncio.gather(*waiting):
            assert (answer["serves_writes"], answer["parameters"]) == (False, {"work_mem": "4MB"})


async def test_child_pauses_but_keeps_the_role_while_the_agent_is_stalled(tmp_path: Path) -> None:
    def stall() -> float:
        time.sleep(3)
        return time.time() - (tmp_path / "acted").stat().st_mtime

    async with run_parent(tmp_path, replace(TIMEOUTS, max_state_age_ms=500, max_report_age_ms=2400)) as parent:
        raised = parent.events.counts["health.raised"]
        assert stall() > 1
        assert (await parent.post())["serves_writes"]
        assert not (tmp_path / "ended").exists()
        assert parent.events.counts["health.raised"] == raised


async def test_programs_of_a_killed_child_end_but_not_those_of_another_node(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    async with run_parent(tmp_path) as parent, run_parent(tmp_path / "other") as other:
        requests = [asyncio.create_task(node.post("program")) for node in (parent, other)]
        await wait_until(lambda: all(len(node.child.children(recursive=True)) == 2 for node in (parent, other)))
        programs = [ProcessHandle.from_pid(process.pid) for process in parent.child.children(recursive=True)]
        parent.child.kill()
        assert (await requests[0])["status"] == 503
        await wait_until(lambda: not any(program is None or program.is_alive() for program in programs))
        await parent.post()  # the search has ended
        assert len(other.child.children(recursive=True)) == 2
        await cancel_and_wait(*requests)


async def test_killed_child_is_reported_and_replaced_without_clearing_its_alarms(tmp_path: Path) -> None:
    async with run_parent(tmp_path) as parent:
        assert (await parent.post("report"))["error"] == "refused a request"
        assert parent.events.counts["table.rescued"] == 1
        child = parent.child
        child.kill()
        await wait_until(lambda: parent.process.pid not in (None, child.pid) and not child.is_running())
        assert (await parent.post())["pid"] == parent.child.pid
        assert parent.has_finding("service_failed")
        assert parent.has_finding(ALARM.code)


async def test_hung_child_is_reported_loses_its_metrics_and_is_replaced(tmp_path: Path) -> None:
    timeouts = replace(TIMEOUTS, max_state_age_ms=1000, max_report_age_ms=1000, hang_ms=2500)
    async with run_parent(tmp_path, timeouts) as parent:
        scrape = parent.process.prepare_page("/metrics")
        assert scrape is not None
        await scrape
        assert parent.process.render_metrics() == b"up 1"
        child = parent.child
        child.suspend()
        request = asyncio.create_task(parent.post())
        await wait_until(lambda: parent.has_finding("background_unresponsive"))
        assert parent.process.render_metrics() == b""
        assert (await request)["status"] == 503
        await wait_until(lambda: not parent.has_finding("background_unresponsive") and not child.is_running())
        assert (await parent.post())["pid"] != child.pid


async def test_call_acts_for_the_sender_of_its_request_and_learns_that_it_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    senders = []

    async def record_sender(request: object) -> None:
        requester = CURRENT_REQUESTER.get()
        senders.append((requester and requester.user, IS_REQUESTER_CONNECTED.get()()))

    monkeypatch.setitem(globals(), "refuse", record_sender)
    async with run_parent(tmp_path) as parent:
        await parent.post("report", b"", **{USER_HEADER: "operator"})
        parent.child.suspend()
        abandoned = asyncio.create_task(parent.post("report", b"", **{USER_HEADER: "operator"}))
        await wait_until(lambda: parent.process._forwarded)
        ((request, _),) = parent.process._forwarded.values()
        await cancel_and_wait(abandoned)
        await wait_until(lambda: request.transport is None)
        parent.child.resume()
        await wait_until(lambda: len(senders) == 2)
    assert senders == [("operator", True), ("operator", False)]
