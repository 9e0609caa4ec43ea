"""An election waits for a child of the postmaster that has no title yet, unless that child serves a client."""

import asyncio
import contextlib
import os
import socket

import pytest

from holdfast.core.pgwire.startup import GSS_REQUEST
from holdfast.postgres.process import find_unidentified_children, read_child_titles
from tests.support.postgres.lab import Lab


@pytest.mark.live
async def test_client_that_stops_before_its_startup_packet_does_not_delay_an_election(lab: Lab) -> None:
    await lab.primary("a")
    standby, _ = await lab.standby("b")
    postmaster_pid = standby.instance.require_postmaster().pid
    connection = await lab.connect("b")
    reader, writer = await asyncio.open_connection("127.0.0.1", connection.info.port)
    with contextlib.closing(writer):
        writer.write(GSS_REQUEST)
        await reader.readexactly(1)  # the backend exists
        await standby.stop_streaming()
        assert "" in read_child_titles(postmaster_pid).values()


def test_process_with_only_its_parents_sockets_remains_unidentified() -> None:
    pid = os.getpid()
    with socket.socket():
        assert find_unidentified_children(pid, {pid}) == {pid}
