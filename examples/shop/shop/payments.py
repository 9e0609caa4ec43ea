"""Payment as a job that commits with the order, and falls back to another provider without charging twice.

The job keeps no state between its steps. Every run asks the same providers in the same sequence with the same
idempotency key, and a provider's answer to a key is final. So a run after a crash, or two runs at once, reach the
same provider and get the same charge. This relies on providers that store refusals under the key, too.
"""

import time
import uuid
from datetime import datetime

import aiohttp
import stamina
import structlog
from procrastinate import RetryStrategy
from sqlalchemy import func, update
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column

from holdfast_client.worker import enqueue as enqueue_job
from shop.context import checkout_sessions, http, queue
from shop.models import Base, Order
from shop.settings import enabled, settings

TIMEOUT = aiohttp.ClientTimeout(total=3)
KEY_LIFETIME_S = 20 * 3600
"""Less than the time for which the providers remember a key, which is commonly 24 hours."""

log = structlog.get_logger()


class Payment(Base):
    """The payment of an order: pending, paid or declined."""

    __tablename__ = "payments"

    order_id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    status: Mapped[str]
    provider: Mapped[str | None]
    settled_at: Mapped[datetime | None]


async def enqueue(session: AsyncSession, order: Order) -> None:
    """Queue the payment in the order's transaction, so that both commit or neither does."""
    if not enabled("payment_queue"):
        await charge_during_checkout(session, order)
        return
    session.add(Payment(order_id=order.id, status="pending"))
    await enqueue_job(
        session,
        collect_payment,
        order_id=str(order.id),
        amount_cents=order.total_cents,
        providers=list(settings.provider_urls),  # A later change of the setting must not reorder them for this job.
        expires_at=time.time() + KEY_LIFETIME_S,
    )


@queue.task(queue="payments", retry=RetryStrategy(wait=1, linear_wait=1))
async def collect_payment(order_id: str, amount_cents: int, providers: list[str], expires_at: float) -> None:
    if time.time() > expires_at:
        log.error("payment.expired", order_id=order_id, hint="Settle it from the providers' ledgers.")
        return
    provider = await charge_once(order_id, amount_cents, providers)  # No transaction is open during the calls.
    async with checkout_sessions.begin() as session:
        await session.execute(
            update(Payment)
            .where(Payment.order_id == uuid.UUID(order_id), Payment.status == "pending")
            .values(status="paid" if provider else "declined", provider=provider, settled_at=func.now())
        )


# A job that waits between these attempts keeps its slot in the worker, which limits the calls to a failing provider.
@stamina.retry(on=(aiohttp.ClientError, TimeoutError), attempts=3, wait_initial=0.25, wait_jitter=0.5)
async def charge_once(order_id: str, amount_cents: int, providers: list[str]) -> str | None:
    """Return the provider that has charged the order, or None if all have refused. Raise if an outcome is unknown."""
    for provider in providers:
        try:
            charged = await charge(provider, order_id, amount_cents, TIMEOUT)
        except TimeoutError:
            # 404 raises, too: it is no refusal, because the provider may still be working on the charge.
            async with http().get(f"{provider}/charges/{order_id}", timeout=TIMEOUT, raise_for_status=True) as response:
                charged = is_charged(await response.json())
        if charged:
            return provider
    return None


async def charge(provider: str, order_id: str, amount_cents: int, timeout: aiohttp.ClientTimeout) -> bool:
    body = {"order_id": order_id, "amount_cents": amount_cents}
    headers = {"Idempotency-Key": order_id}
    async with http().post(f"{provider}/charges", json=body, headers=headers, timeout=timeout) as response:
        if response.status != 402:
            response.raise_for_status()
        return is_charged(await response.json())


def is_charged(result: dict[str, str]) -> bool:
    """Return False only for an explicit refusal. Raise `KeyError` for an answer that is neither result."""
    return {"charged": True, "refused": False}[result["status"]]


async def charge_during_checkout(session: AsyncSession, order: Order) -> None:
    """Charge inside the transaction, and try the next provider after any error: the unprotected variant."""
    payment = Payment(order_id=order.id, status="declined")
    session.add(payment)
    for provider in settings.provider_urls:
        try:
            if await charge(provider, str(order.id), order.total_cents, aiohttp.ClientTimeout(total=10)):
                payment.status = "paid"
                payment.provider = provider
                return
        except aiohttp.ClientError, TimeoutError:
            continue
