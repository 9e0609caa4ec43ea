"""Drills of background jobs and of calls to other services."""

import asyncio
import io
import math
import time
from typing import Any, Final

import PIL.Image
import psycopg

from shop.reconciliation import reconcile
from shop_drills.deployment import APPS, PROVIDERS, wait_for
from shop_drills.load import Replies, Reply
from shop_drills.trial import ShopDrill, Trial

_NO_PROGRESS_S: Final = 15
"""More than twice as long as a worker needs to take over the jobs of another."""
_JOBS: Final = """
    SELECT count(*) FILTER (WHERE status = 'succeeded'), count(*) FILTER (WHERE status IN ('todo', 'doing')),
        count(*) FILTER (WHERE status = 'doing')
    FROM procrastinate_jobs"""
_PAYMENT_LAG: Final = """
    SELECT extract(epoch FROM max(coalesce(settled_at, now()) - created_at))::float8
    FROM orders JOIN payments ON order_id = id"""
_LARGE_BEFORE_THUMBNAIL: Final = """
    WITH starts AS (
        SELECT args->>'size' = '96' AS thumbnail, min(e.id) AS position
        FROM procrastinate_jobs j JOIN procrastinate_events e ON job_id = j.id AND type = 'started'
        WHERE queue_name = 'images' GROUP BY j.id)
    SELECT count(*) FROM starts WHERE NOT thumbnail AND position < (SELECT max(position) FROM starts WHERE thumbnail)"""
_IMAGES: Final = """
    SELECT image_id::text, bool_and(status = 'done' AND data IS NOT NULL),
        bool_and(status = 'set_aside' AND attempts = 3), max(attempts)
    FROM renditions GROUP BY image_id"""


async def set_fault(trial: Trial, service: str, fault: str) -> None:
    """Inject one of `shop.providers.FAULTS`, and reset the service's count of calls."""
    reply = await trial.request("PUT", "/admin", via=service, json={"fault": fault, "delay_s": 30})
    trial.confirm(reply.ok, f"{service} accepted the fault {fault}")


async def _count_calls(trial: Trial, service: str) -> int:
    return int((await trial.get("/admin", via=service)).json()["calls"])


async def _count_jobs(session: psycopg.AsyncConnection[Any]) -> tuple[int, int, int]:
    """Return the numbers of jobs that have succeeded, are unfinished, and are running."""
    ((succeeded, unfinished, running),) = await (await session.execute(_JOBS)).fetchall()
    return succeeded, unfinished, running


async def _wait_for_workers(trial: Trial, count: int) -> None:
    async def have_registered() -> bool:
        # A process has a worker for each queue, or a single one without the protection.
        ((registered,),) = await trial.shop.query("SELECT count(*) FROM procrastinate_workers")
        return bool(registered >= count * (1 if "queue_isolation" in trial.shop.disabled else 3))

    await wait_for(have_registered, "the workers to start")


async def _drain(trial: Trial) -> None:
    """Wait until all jobs have finished, or no worker is left, or jobs have stopped succeeding."""
    async with await psycopg.AsyncConnection.connect(trial.shop.dsn, autocommit=True) as session:
        most = -1
        deadline = math.inf
        while time.monotonic() < deadline and any(name.startswith("worker") for name in trial.shop.running):
            succeeded, unfinished, _ = await _count_jobs(session)
            if not unfinished:
                return
            if succeeded > most:
                most = succeeded
                deadline = time.monotonic() + _NO_PROGRESS_S
            await asyncio.sleep(0.25)


async def _run_cascade(trial: Trial) -> None:
    def order(duration_s: float) -> asyncio.Task[Replies]:
        return trial.load(lambda _: trial.checkout(timeout_s=4), 2 * trial.factor, duration_s)

    for _ in range(2):  # Open the connections, which would otherwise inflate the normal latency.
        await asyncio.gather(*(trial.checkout() for _ in range(8)))
    normal = await order(5)
    trial.confirm(any("Link" in reply.headers for reply in normal), "checkouts normally have recommendations")
    await set_fault(trial, "recommendations", "slow")
    replies = await order(5)
    hung = await _count_calls(trial, "recommendations")
    trial.confirm(hung, "calls for recommendations hung")
    trial.require("failed checkouts", len(replies) - len(replies.ok))
    trial.require("calls that hung", hung, at_most=10)
    trial.target("checkout p99 relative to normal", replies.latency_ms() / normal.latency_ms(), "×", at_most=1.5)
    trial.note("checkout p99, normal", normal.latency_ms(), "ms")
    trial.note("checkout p99, service hung", replies.latency_ms(), "ms")
    trial.note("checkouts", len(replies))


async def _run_payment_outage(trial: Trial) -> None:
    shop = trial.shop
    await _wait_for_workers(trial, 2)
    orders = trial.load(lambda _: trial.checkout(timeout_s=25), trial.factor, 38)
    await asyncio.sleep(1)
    await set_fault(trial, "provider1", "charge-then-timeout")
    await asyncio.sleep(4)
    trial.confirm(await _count_calls(trial, "provider1"), "the provider withheld an answer")
    # The other worker takes over the frozen one's jobs, and both run them after the thaw.
    await shop.freeze("worker1")
    await set_fault(trial, "provider1", "down")
    await asyncio.sleep(30)
    calls = await _count_calls(trial, "provider1")
    trial.confirm(calls, "the provider rejected calls")
    await set_fault(trial, "provider1", "refuse")
    shop.thaw("worker1")
    recovered_s = time.monotonic()
    await asyncio.sleep(3)
    await set_fault(trial, "provider1", "none")
    replies = await orders
    result = await reconcile(shop.dsn, [shop.url(name) for name in PROVIDERS], wait_s=60)
    matched_s = time.monotonic() - recovered_s if result.matches else math.nan
    fallback = len((await trial.get("/ledger", via="provider2")).json())
    trial.confirm(fallback, "payments reached the second provider")
    trial.require("checkouts not answered with 202", sum(reply.status != 202 for reply in replies))
    trial.require("orders charged twice", len(result.double_charged))
    trial.require("other orders not paid correctly", len(result.pending + result.declined + result.mismatched))
    trial.require("charges without an order", len(result.orphaned))
    trial.target("time from the end of the outage until the ledgers match", matched_s, "s", at_most=60)
    trial.note("checkouts", len(replies))
    trial.note("checkout p99", replies.latency_ms(), "ms")
    trial.note("calls to the provider while it was down", calls)
    trial.note("charges by the second provider", fallback)


async def _monitor_queues(trial: Trial, alerts_s: list[float]) -> None:
    """Act as the monitoring system and, with the protection on, as the autoscaler."""
    while True:
        if (reply := await trial.get("/internal/queues")).ok:
            if reply.json()["alert"]:
                alerts_s.append(reply.ended_s)
            if trial.protected:  # worker1 is never restarted: it has to survive the failover by itself.
                await trial.shop.start(*(f"worker{n}" for n in range(2, reply.json()["workers_needed"] + 1)))
        await asyncio.sleep(0.5)


async def _run_backlog(trial: Trial) -> None:
    async def request_invoice(number: int) -> Reply:
        return await trial.request("POST", "/invoices", timeout_s=25)

    async def send(multiple: int, duration_s: float) -> tuple[Replies, Replies]:
        rate = trial.factor * multiple
        orders = trial.load(lambda _: trial.checkout(timeout_s=25), 0.1 * rate, duration_s)
        return await trial.load(request_invoice, 0.4 * rate, duration_s), await orders

    shop = trial.shop
    await _wait_for_workers(trial, 1)
    alerts_s: list[float] = []
    monitor = trial.start(_monitor_queues(trial, alerts_s))
    before, _ = await send(1, 3)
    surge_s = time.monotonic()
    surge = trial.start(send(5, 10))
    await asyncio.sleep(6)
    await shop.primary(other_than=await shop.kill_primary())
    invoices, orders = await surge
    await _drain(trial)
    monitor.cancel()

    accepted = {reply.json()["invoice_id"] for reply in Replies(before + invoices).ok}
    sent = set((await trial.get("/invoices", via="provider1")).json())
    ((unpaid,),) = await shop.query("SELECT count(*) FROM payments WHERE status <> 'paid'")
    ((unfinished,),) = await shop.query("SELECT count(*) FROM procrastinate_jobs WHERE status <> 'succeeded'")
    ((lag_s,),) = await shop.query(_PAYMENT_LAG)
    trial.confirm(accepted and orders.ok, "the shop accepted invoices and orders")
    trial.require("accepted work not done", len(accepted - sent) + unpaid)
    trial.require("stuck or failed jobs", unfinished)
    trial.target("longest time from order to payment", lag_s, "s", at_most=5)
    alert_s = min((at_s - surge_s for at_s in alerts_s if at_s >= surge_s), default=math.nan)
    if trial.factor > 1:  # Five times the normal rate is within the capacity of one worker.
        trial.target("time until the alert", alert_s, "s", at_most=10)
    trial.note("jobs", len(accepted) + len(trial.acknowledged))
    trial.note("invoice requests rejected", len(invoices) - len(invoices.ok))
    trial.note("worker processes at the end", sum(name.startswith("worker") for name in shop.running))


async def _kill_busy_worker(trial: Trial, after_jobs: int) -> None:
    async with await psycopg.AsyncConnection.connect(trial.shop.dsn, autocommit=True) as session:

        async def has_progressed() -> bool:
            return (await _count_jobs(session))[0] >= after_jobs

        async def is_frozen_during_job() -> bool:
            await trial.shop.freeze("worker1")
            await asyncio.sleep(0.1)  # Statements that the worker has sent still complete.
            if not (running := (await _count_jobs(session))[2]):
                trial.shop.thaw("worker1")
            return bool(running)

        await wait_for(has_progressed, "the worker to process images")
        await wait_for(is_frozen_during_job, "the worker to run a job", 10)
    await trial.shop.kill("worker1")


async def _run_pipeline(trial: Trial) -> None:
    total = trial.scale(200)
    bad = trial.scale(5)
    PIL.Image.linear_gradient("L").resize((1200, 800)).save(file := io.BytesIO(), "JPEG")
    photo = file.getvalue()
    corrupt = set(trial.random.sample(range(total), bad))

    uploading = asyncio.Semaphore(4)

    async def upload(number: int) -> Reply:
        async with uploading:
            return await trial.request("POST", "/images", data=photo[: len(photo) // 2] if number in corrupt else photo)

    # The whole batch is queued before a worker starts, so that the worker's choice of jobs can be checked exactly.
    uploads = Replies(await asyncio.gather(*map(upload, range(total))))
    trial.confirm(len(uploads.ok) == total, "the shop accepted every image")
    ids = [reply.json()["image_id"] for reply in uploads]
    await trial.shop.start("worker1")
    await _kill_busy_worker(trial, after_jobs=total // 4)
    await trial.shop.start("worker2")
    await _drain(trial)

    rows = await trial.shop.query(_IMAGES)
    corrupt_ids = {ids[number] for number in corrupt}
    done = {image for image, is_done, _, _ in rows if is_done}
    set_aside = {image for image, _, is_set_aside, _ in rows if is_set_aside}
    ((early,),) = await trial.shop.query(_LARGE_BEFORE_THUMBNAIL)
    progress = (await trial.get(f"/images/{min(done)}")).json()
    trial.confirm(set(progress.values()) == {"done"}, "the shop reports an image's progress")
    trial.require("large sizes started before the last thumbnail", early)
    trial.require("valid images not done", len(set(ids) - corrupt_ids - done))
    trial.require("corrupt images not set aside after 3 attempts", len(corrupt_ids - set_aside))
    trial.note("images done", len(done))
    trial.note("images set aside", len(set_aside))
    trial.note("most attempts for one size", max(attempts for *_, attempts in rows))


DRILLS = (
    ShopDrill(
        name="shop-cascade",
        scenario="G5",
        title="An optional service hangs",
        fault="The recommendations service accepts calls and does not answer",
        proves="Checkout keeps its latency, and at most 10 calls hang.",
        switches=("service_isolation",),
        components=(*APPS, "recommendations"),
        run=_run_cascade,
    ),
    ShopDrill(
        name="shop-payment-outage",
        scenario="G8",
        title="The payment provider fails",
        fault="The provider charges without answering, is down for 30 s while a worker is frozen, and then refuses",
        proves="Every order is accepted and charged exactly once.",
        switches=("payment_queue",),
        components=("app1", *PROVIDERS, "worker1", "worker2"),
        run=_run_payment_outage,
    ),
    ShopDrill(
        name="shop-queue-backlog",
        scenario="G9",
        title="Workers cannot keep up",
        fault="Five times as many jobs for 10 s, and SIGKILL of the primary",
        proves="Payments overtake the backlog, an alert is raised, and no job is lost or stuck.",
        switches=("queue_isolation",),
        components=("app1", "provider1", "worker1"),
        run=_run_backlog,
    ),
    ShopDrill(
        name="shop-pipeline",
        scenario="G17",
        title="A pipeline has corrupt input and loses a worker",
        fault="200 images of which 5 are corrupt, and SIGKILL of the worker",
        proves="Thumbnails come first, every valid image is done, and corrupt ones are set aside after 3 attempts.",
        switches=("staged_pipeline", "queue_isolation"),
        components=("app1",),
        run=_run_pipeline,
    ),
)
