"""A server that waits for a CPU is slow, whereas a frozen one is unresponsive."""

import time

import pytest

from holdfast.core.model.server_view import ServerStatus
from tests.support.postgres.lab import Lab
from tests.support.starvation import starve

pytestmark = pytest.mark.live

_SPIN = "DO $$ BEGIN WHILE clock_timestamp() < statement_timestamp() + '0.9 s' LOOP END LOOP; END $$"


async def test_statement_of_a_starved_backend_outlasts_its_timeout(lab: Lab) -> None:
    server = await lab.primary("a")
    session = server.instance.get_session("poll")
    ((pid,),) = await session.fetch("SELECT pg_backend_pid()")
    server.measure_cpu_wait_s(0)
    started_s = time.monotonic()
    with starve(pid):
        await session.fetch(_SPIN, deadline_ms=400)
    elapsed_s = time.monotonic() - started_s
    assert server.measure_cpu_wait_s(elapsed_s) > elapsed_s / 2
    with lab.frozen("a"):
        assert (await server.poll(100)).status is ServerStatus.UNRESPONSIVE
