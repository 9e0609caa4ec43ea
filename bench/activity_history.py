"""Benchmark of the activity history: its size after seven days, the time of a report, and the CPU time of recording.

    python bench/activity_history.py [--minutes 30]

The files are filled with statements that never repeat and hardly compress. A real server is then recorded for --minutes
of simulated time, without clients, with 50 active sessions, and with a queue of 200 sessions behind a lock.
The CPU time is that of the recorder and its backend. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))

from holdfast.core.config.timeouts import ACTIVITY_SAVE_INTERVAL_MS
from holdfast.health.activity import sampler
from holdfast.health.activity.service import ActivityRecorder
from holdfast.incident.activity.rules import build_report, choose_steps
from holdfast.incident.activity.store import ActivityStore, decode_slots
from holdfast.incident.activity.types import RETENTION_S, ActivityInterval, LockQueue, QueryTime, SampledSession
from holdfast.postgres.instance import Instance
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import PARAMETERS, Lab

SIZE_TARGET_BYTES = 100_000_000
CPU_TARGET_PERCENT = 1.0
WEEK_S = 7 * 86_400
NOW_S = 1_800_000_000


def measure_files(directory: Path) -> int:
    """Fill the files, and time some reports. Return the size in bytes."""
    generator = random.Random(0)
    store = ActivityStore(directory)
    for step_s, retention_s in RETENTION_S.items():
        for start_s in range(NOW_S - retention_s - 100 * step_s, NOW_S, step_s):
            texts = [f"SELECT {generator.randbytes(300).hex()}" for _ in range(40)]
            queries = tuple(QueryTime("shop", "app", text, {"CPU": step_s}) for text in texts)
            tree = tuple(SampledSession(text[:20], 1, "app", "shop", "", "active", "", text, 0) for text in texts[:12])
            queues = (LockQueue("n1", start_s, start_s, 11, tree),)
            store.write_slot(step_s, [ActivityInterval("n1", start_s, step_s, {"CPU": 40 * step_s}, queries, queues)])
    size_bytes = sum(max(path.stat().st_size, 512 * path.stat().st_blocks) for path in directory.iterdir())
    print(f"size after seven days: {size_bytes / 1e6:.1f} MB")
    periods = {"the oldest 10 minutes": (WEEK_S, 600), "1 hour": (3600, 3600), "7 days": (WEEK_S, WEEK_S)}
    for name, (age_s, length_s) in periods.items():
        steps = choose_steps(NOW_S - age_s, NOW_S - age_s + length_s, NOW_S)
        started_s = time.perf_counter()
        slots = store.read(steps)
        read_s = time.perf_counter()
        assert not build_report(decode_slots(slots), ["n1"], steps, NOW_S).gaps
        caller_ms = 1000 * (time.perf_counter() - read_s)
        print(f"report on {name}: {1000 * (read_s - started_s):.1f} ms in the agent, {caller_ms:.0f} ms in the caller")
    return size_bytes


async def measure_recording(name: str, instance: Instance, seconds: range, *, is_changing: bool = False) -> float:
    """Return the CPU time in percent of a core."""
    recorder = ActivityRecorder(instance)
    await recorder.record(seconds.start - 1)
    (backend,) = map(psutil.Process, instance.get_session("activity").list_pids())
    agent_s = -time.process_time()
    server_s = -sum(backend.cpu_times()[:2])
    for now_s in seconds:
        if is_changing:
            recorder.sampler._texts.clear()
            sampler._normalize.cache_clear()
        await recorder.record(now_s)
        if 1000 * now_s % ACTIVITY_SAVE_INTERVAL_MS == 0:
            await recorder.save()
    assert recorder.recent[-1].observed_s == 10
    assert not recorder.problem
    agent_ms = 1000 * (agent_s + time.process_time()) / len(seconds)
    server_ms = 1000 * (server_s + sum(backend.cpu_times()[:2])) / len(seconds)
    percent = (agent_ms + server_ms) / 10
    print(f"{name}: {agent_ms:.1f} ms per second in the agent, {server_ms:.1f} ms in the server, {percent:.2f} %")
    return percent


async def measure_server(duration_s: int) -> float:
    """Return the highest CPU time of the workloads, in percent of a core."""
    lab = Lab(readable(oldest_and_newest()[-1]))
    tasks = []

    async def start(statements: list[str], wait_event: str) -> None:
        for statement in statements:
            client = await lab.connect("a")
            tasks.append(asyncio.create_task(client.execute(statement.encode())))
        condition = f"wait_event = '{wait_event}' HAVING count(*) = {len(statements)}"
        await lab.until_rows("a", f"SELECT FROM pg_stat_activity WHERE {condition}")

    try:
        instance = (await lab.primary("a", parameters={**PARAMETERS, "max_connections": "300"})).instance
        instance.state_dir.mkdir(exist_ok=True)
        periods = (range(start_s, start_s + duration_s) for start_s in range(NOW_S, NOW_S + WEEK_S, 86_400))
        results = [await measure_recording("no clients", instance, next(periods))]
        columns = ", ".join(f"{n} AS column_{n}" for n in range(15))
        await start([f"SELECT {columns}, pg_sleep(3600) AS query_{n}" for n in range(50)], "PgSleep")
        results.append(await measure_recording("50 active sessions", instance, next(periods)))
        results.append(await measure_recording("50, always new statements", instance, next(periods), is_changing=True))
        await lab.execute("a", "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
        await lab.execute("a", "CREATE TABLE orders (id int)")
        await (await lab.connect("a")).execute("BEGIN; LOCK orders")
        await start([f"SELECT {columns} FROM orders WHERE id = {n}" for n in range(200)], "relation")
        results.append(await measure_recording("200 sessions in a lock queue", instance, next(periods)))
        return max(results)
    finally:
        await lab.close()
        await asyncio.gather(*tasks, return_exceptions=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=int, default=30)
    percent = asyncio.run(measure_server(60 * parser.parse_args().minutes))
    with tempfile.TemporaryDirectory() as directory:
        size_bytes = measure_files(Path(directory))
    return int(size_bytes > SIZE_TARGET_BYTES or percent > CPU_TARGET_PERCENT)


if __name__ == "__main__":
    sys.exit(main())
