"""The worker process: `python -m shop.worker`. Each queue has its own slots, so one cannot delay another."""

import asyncio
import signal

from holdfast_client.worker import run_worker
from shop import order_queue
from shop.context import http, queue
from shop.modules import collect
from shop.resolver import remember_addresses
from shop.settings import enabled, require

SLOTS = {"payments": 10, "bulk": 8, "images": 2}
"""Jobs that a process runs at once, for each queue."""
STALLED_AFTER_S = 5
"""The time without a heartbeat after which a worker's jobs run again. Every job is safe to run twice."""
POLL_INTERVAL_S = 1


async def work() -> None:
    stop = asyncio.Event()
    async with queue.open_async(), http(), asyncio.TaskGroup() as group:
        for signum in (signal.SIGINT, signal.SIGTERM):  # Not earlier: the wait for a first connection ignores `stop`.
            asyncio.get_running_loop().add_signal_handler(signum, stop.set)
        resolver = group.create_task(remember_addresses())
        group.create_task(stop.wait()).add_done_callback(lambda _: resolver.cancel())
        if order_queue.is_active:
            group.create_task(order_queue.work(stop))
        if not enabled("queue_isolation"):
            await queue.run_worker_async(concurrency=sum(SLOTS.values()), fetch_job_polling_interval=POLL_INTERVAL_S)
            stop.set()
            return
        for name, slots in SLOTS.items():
            group.create_task(
                run_worker(
                    queue,
                    stop=stop,
                    stalled_after=STALLED_AFTER_S,
                    queues=[name],
                    concurrency=slots,
                    fetch_job_polling_interval=POLL_INTERVAL_S,
                )
            )


def main() -> None:
    require("database_url", "provider_urls")
    collect("routes")  # Importing the modules registers their jobs.
    if unserved := {task.queue for task in queue.tasks.values()} - {"builtin", *SLOTS}:
        raise SystemExit(f"no worker serves the queue {unserved.pop()!r}. Add it to SLOTS in shop/worker.py.")
    asyncio.run(work())


if __name__ == "__main__":
    main()
