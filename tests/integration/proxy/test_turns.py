"""Short messages that are costly for the proxy delay no other session, and dividing their work changes nothing."""

import asyncio
import gc
import time

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import Frame
from holdfast.proxy.protocol import responses
from holdfast.proxy.protocol.proxy_commands import rewrite_messages
from holdfast.proxy.session import session
from tests.integration.proxy.test_endings import BATCHES, compare
from tests.integration.proxy.test_long_messages import compare_scripts
from tests.support.proxy.differential import SYNC, ThreeNodeCluster, execute, parse, servers, sqlstates, trio

__all__ = ["servers", "trio"]

pytestmark = pytest.mark.live

TURN_CPU_S_MAX = 0.5
"""Each shape takes more than a second in all."""
WIDE = "in (" + "1," * 3000 + "1)"
SHAPES: dict[str, list[bytes | str]] = {
    "requests": [parse("s", f"select length('{'x' * 100_000}')") + SYNC, execute("s") * 1000 + SYNC],
    "responses": [
        *(f"prepare s{n} as select 1 as temp where {n} {WIDE}" for n in range(3)),
        "execute s0; execute s1; execute s2;" * 40,
    ],
    "statements": [
        *("".join(f"prepare s{n}_{k} as select;" for k in range(1000)) for n in range(15)),
        "deallocate all",
    ],
}


@pytest.mark.parametrize("trio", ["transaction"], indirect=True)
@pytest.mark.parametrize("shape", SHAPES)
async def test_costly_messages_are_spread_over_many_turns(trio: ThreeNodeCluster, shape: str) -> None:
    client = await trio.connect()
    *setup, costly = SHAPES[shape]
    for batch in setup:
        await client.send(batch)
    gc.collect()
    response = asyncio.ensure_future(client.send(costly))
    while not response.done():
        began_s = time.thread_time()
        await asyncio.sleep(0)
        assert time.thread_time() - began_s < TURN_CPU_S_MAX
    assert not sqlstates(response.result())


async def test_turns_that_end_after_any_message_change_no_response(
    trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (session, responses):
        monkeypatch.setattr(module, "TURN_S", 0.0002)
        monkeypatch.setattr(module, "TURN_MESSAGES_MIN", 1)
    await compare_scripts(trio, is_pipelined=True)
    for module in (session, responses):
        monkeypatch.setattr(module, "TURN_S", 0)
    for ending in (m.TERMINATE_MESSAGE, b""):
        await compare(trio, [message for batch in BATCHES for message in batch], ending)


@pytest.mark.parametrize("trio", ["session"], indirect=True)
async def test_pipeline_is_not_decoded_again_for_each_message(
    trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = 0

    def count_turn(buffer: bytes, frames: list[Frame]) -> tuple[bytes, list[Frame]]:
        nonlocal turns
        turns += 1
        return rewrite_messages(buffer, frames)

    client = await trio.connect()
    monkeypatch.setattr(session, "TURN_S", 0)
    monkeypatch.setattr(session, "TURN_MESSAGES_MIN", 1)
    monkeypatch.setattr(session, "rewrite_messages", count_turn)
    skipped_count = 4000
    response = await client.send(parse("", "select no_such_column") + execute("") * skipped_count + SYNC)
    assert sqlstates(response) == ["42703"]
    assert 0 < turns < skipped_count / 2
