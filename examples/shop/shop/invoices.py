"""Work that can wait: the payment provider sends a customer an invoice. It shows a job on the bulk queue."""

import uuid

import aiohttp
from procrastinate import RetryStrategy
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client.worker import enqueue
from shop.backlog import reject_if_behind
from shop.checkout import customer_of
from shop.context import browsing_db, http, queue
from shop.settings import settings

TIMEOUT = aiohttp.ClientTimeout(total=10)


@queue.task(queue="bulk", retry=RetryStrategy(max_attempts=10, exponential_wait=2))
async def send_invoice(invoice_id: str, customer: str) -> None:
    """Send an invoice. A job can run twice, so the provider receives the invoice's id as an idempotency key."""
    url = f"{settings.provider_urls[0]}/invoices"
    headers = {"Idempotency-Key": invoice_id}
    async with http().post(url, json={"customer": customer}, headers=headers, timeout=TIMEOUT) as response:
        response.raise_for_status()


@browsing_db.transaction(deadline=20)
async def queue_invoice(session: AsyncSession, customer: str) -> str:
    invoice_id = str(uuid.uuid4())
    await enqueue(session, send_invoice, invoice_id=invoice_id, customer=customer)
    return invoice_id


async def request_invoice(request: Request) -> Response:
    await reject_if_behind("bulk")
    customer = customer_of(request)
    return JSONResponse({"invoice_id": await queue_invoice(customer, scope=customer, step="invoice")}, 202)


routes = [Route("/invoices", request_invoice, methods=["POST"])]
