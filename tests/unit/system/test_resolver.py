"""Name resolution while DNS changes, fails or hangs."""

import asyncio
import queue
import socket
from pathlib import Path
from typing import Any

import pytest

from holdfast.system import resolver
from holdfast_lab.drill.hosts.probes import wait_until


def test_previous_answer_is_used_only_while_dns_hangs_or_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: queue.Queue[str | int] = queue.Queue()
    original = socket.getaddrinfo

    def look_up(host: str, port: int | None, *arguments: Any, **options: Any) -> Any:
        answer = answers.get() if port is None else host
        if isinstance(answer, int):
            raise socket.gaierror(answer, "failed")
        return original(answer, port, *arguments, **options)

    async def resolve(answer: str | int | None) -> object:
        monkeypatch.setattr(resolver, "SLOW_LOOKUP_S", 0 if answer is None else 60)
        if answer is not None:
            asyncio.get_running_loop().call_soon(answers.put, answer)  # once the caller has joined a lookup
        return (await asyncio.get_running_loop().getaddrinfo("db.invalid", 5432))[0][4][0]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with asyncio.Runner(loop_factory=resolver.ResolvingLoop) as runner:
        assert runner.run(resolve("10.0.0.1")) == "10.0.0.1"
        assert runner.run(resolve("10.0.0.2")) == "10.0.0.2"
        assert runner.run(resolve(socket.EAI_AGAIN)) == "10.0.0.2"
        for _ in range(50):
            assert runner.run(resolve(None)) == "10.0.0.2"
        assert runner.run(resolve("10.0.0.3")) == "10.0.0.3"
        with pytest.raises(socket.gaierror):
            runner.run(resolve(socket.EAI_NONAME))


async def test_stored_addresses_serve_a_new_process_while_dns_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fail(*arguments: Any, **options: Any) -> Any:
        raise socket.gaierror(socket.EAI_AGAIN, "failed")

    monkeypatch.setattr(resolver, "SLOW_LOOKUP_S", 60)
    first = resolver.AddressCache()
    first.store_in(tmp_path)
    addresses = await first.resolve("localhost")
    assert first.replace_unresolvable("localhost") == ("localhost",)
    assert await wait_until(lambda: asyncio.to_thread((tmp_path / "addresses.json").exists), 60, 0.01)

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    second = resolver.AddressCache()
    with pytest.raises(socket.gaierror):
        await second.resolve("localhost")
    second.load(tmp_path)
    assert await second.resolve("localhost") == addresses
    assert second.replace_unresolvable("localhost") == addresses
