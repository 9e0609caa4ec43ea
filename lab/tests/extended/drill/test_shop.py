"""The drills of the example shop, which hold their own checks."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast_lab.drill.standalone import StandaloneOptions
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from holdfast_lab.sandbox.supervisor import wait_for_exit
from shop.app import MAX_BODY_BYTES
from shop_drills.catalogue import load_drills, select_series
from shop_drills.deployment import PROVIDERS, deploy
from shop_drills.trial import Trial

pytestmark = [pytest.mark.live, pytest.mark.timeout(1500)]


@pytest.mark.exclusive
@pytest.mark.parametrize("name", load_drills())
async def test_protection_meets_the_criterion_that_the_control_misses(name: str, tmp_path: Path) -> None:
    result = await select_series(name).execute(StandaloneOptions(print, 1, tmp_path))
    assert result.problems == []
    assert len(result.drills[0].trials) == 4


async def test_invariants_detect_a_lost_order_a_double_charge_and_an_oversold_unit() -> None:
    async with deploy(print) as shop:
        await shop.reset(("app1", *PROVIDERS))
        async with Trial(shop) as trial:
            kept, lost = [(await trial.checkout({product: 1})).json()["order_id"] for product in (1, 2)]
            await shop.query("DELETE FROM order_items WHERE order_id = %s", (lost,))
            await shop.query("DELETE FROM orders WHERE id = %s", (lost,))
            await shop.query("UPDATE products SET stock = stock + 1 WHERE id = 1")
            for provider in PROVIDERS:
                charge, key = {"order_id": kept, "amount_cents": 1}, {"Idempotency-Key": kept}
                assert (await trial.request("POST", "/charges", via=provider, json=charge, headers=key)).ok
    assert [measurement.value for measurement in trial.result.missed("invariant")] == [1, 1, 1]


async def test_nginx_and_the_application_reject_the_same_uploads_with_the_documented_code() -> None:
    async def stream(body: bytes) -> AsyncIterator[bytes]:
        yield body

    async with deploy(print) as shop:
        await shop.reset(("app1", "nginx1"))
        async with Trial(shop) as trial:
            largest = b"x" * MAX_BODY_BYTES
            for via in ("app1", "nginx1"):
                assert (await trial.request("POST", "/images", via=via, data=largest, timeout_s=120)).status == 202
            for via, path, body in (
                ("app1", "/images", largest + b"x"),
                ("nginx1", "/images", largest + b"x"),
                ("nginx1", "/checkout", b"x" * 20_000),
            ):
                for data in (body, stream(body)):
                    reply = await trial.request("POST", path, via=via, data=data, timeout_s=120)
                    assert (reply.status, reply.json()["code"]) == (413, "body_too_large"), (via, path)
            assert await shop.query("SELECT count(*) FROM images") == [(2,)]


_KILLED_RUNNER = """
import asyncio, os
from shop_drills.deployment import deploy

async def main():
    async with deploy(lambda _: None) as shop:
        await shop.reset(("app1", "nginx1", "valkey"))
        await shop.freeze("nginx1")
        await shop.primary(other_than=await shop.freeze_primary())
        print(shop.cluster.layout.root, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_killed_runner_leaves_no_process_or_file_even_if_some_are_frozen() -> None:
    runner = await asyncio.create_subprocess_exec(sys.executable, "-c", _KILLED_RUNNER, stdout=asyncio.subprocess.PIPE)
    assert runner.stdout is not None
    try:
        root = Path((await runner.stdout.readline()).decode().strip())
        processes = list(filter(None, map(ProcessHandle.from_pid, find_descendants(runner.pid))))
    finally:
        runner.kill()
        await runner.wait()
    assert root.is_absolute()
    assert all(await asyncio.gather(*(wait_for_exit(process, 120) for process in processes)))
    assert not await asyncio.to_thread(root.exists)
