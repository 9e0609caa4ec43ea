"""A virtual waiting room for a sale: customers draw numbered tickets, and are admitted in order at a fixed rate.

Tickets and passes are signed, so neither a waiting customer's poll nor the check of a pass needs a query.
"""

from datetime import datetime

from itsdangerous import BadData, URLSafeTimedSerializer
from sqlalchemy import Identity, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from shop.checkout import check_out, customer_of
from shop.context import background_db, browsing_db, valkey
from shop.models import Base
from shop.polling import Poller
from shop.settings import enabled, settings

BATCH_SIZE = 5
BATCH_INTERVAL_S = 0.5
"""The admission rate, for all processes together."""
MAX_AGE_S = {"ticket": 6 * 3600, "pass": 600}

_admitted = 0
"""The last admitted ticket, as far as this process knows."""


class Ticket(Base):
    """A customer's place in the queue."""

    __tablename__ = "tickets"

    number: Mapped[int] = mapped_column(Identity(), primary_key=True)
    customer: Mapped[str] = mapped_column(unique=True)


class Admission(Base):
    """The single row that records how far the queue has advanced, and when."""

    __tablename__ = "admission"

    id: Mapped[int] = mapped_column(primary_key=True)
    admitted: Mapped[int]
    advanced_at: Mapped[datetime]


async def setup(session: AsyncSession) -> None:
    # Admission starts after the last number that was ever drawn, because emptying a table does not reset its sequence.
    start = "nextval(pg_get_serial_sequence('tickets', 'number'))"
    await session.execute(text(f"INSERT INTO admission VALUES (1, {start}, now()) ON CONFLICT DO NOTHING"))


# The first part keeps a repeated request from using up a number, which would be admitted in place of a customer.
_DRAW = text("""
    WITH known AS (UPDATE tickets SET customer = customer WHERE customer = :customer RETURNING number),
    drawn AS (
        INSERT INTO tickets (customer) SELECT :customer WHERE NOT EXISTS (SELECT FROM known)
        ON CONFLICT (customer) DO UPDATE SET customer = excluded.customer RETURNING number
    )
    SELECT number FROM known UNION ALL SELECT number FROM drawn
""")
_ADVANCE = text("""
    UPDATE admission SET admitted = least(admitted + :size, issued), advanced_at = clock_timestamp()
    FROM (SELECT max(number) AS issued FROM tickets) newest
    WHERE admitted < issued AND advanced_at + make_interval(secs => :interval_s) <= clock_timestamp()
""")


@browsing_db.transaction(deadline=20, idempotent=True)
async def draw_ticket(session: AsyncSession, customer: str) -> int:
    return int(await session.scalar(_DRAW, {"customer": customer}))


@background_db.transaction(deadline=20, idempotent=True)
async def admit_batch(session: AsyncSession) -> int:
    """Admit a batch if one is due, and return the last admitted number. Batches missed in an outage are not made up."""
    await session.execute(_ADVANCE, {"size": BATCH_SIZE, "interval_s": BATCH_INTERVAL_S})
    return int(await session.scalar(text("SELECT admitted FROM admission")))


async def advance() -> bool:
    """Advance the queue. Each poll wakes this task, so it stops when no customer is polling."""
    global _admitted
    if enabled("durable_tickets"):
        _admitted = await admit_batch()
    else:
        due = await valkey.set("admission:batch", 1, nx=True, px=round(BATCH_INTERVAL_S * 1000))
        _admitted = await valkey.incrby("admission:admitted", BATCH_SIZE if due else 0)
    return False


def sign(kind: str, customer: str, number: int) -> str:
    return URLSafeTimedSerializer(settings.secret, salt=f"{kind}:{customer}").dumps(number)


def verify(kind: str, customer: str, token: str) -> int:
    """Return the number on a ticket or pass. Raise HTTP 403 if it is forged, expired or another customer's."""
    try:
        return int(URLSafeTimedSerializer(settings.secret, salt=f"{kind}:{customer}").loads(token, MAX_AGE_S[kind]))
    except BadData:
        raise HTTPException(403, f"invalid_{kind}") from None


async def show_place(request: Request) -> Response:
    """Draw a ticket (POST) or present one (GET). The response has a pass once the ticket is admitted."""
    customer = customer_of(request)
    if request.method != "POST":
        number = verify("ticket", customer, request.headers.get("x-ticket", ""))
    elif enabled("durable_tickets"):
        number = await draw_ticket(customer)
    else:
        await valkey.zadd("admission:tickets", {customer: await valkey.incr("admission:issued")}, nx=True)
        number = int(await valkey.zscore("admission:tickets", customer) or 0)
    poller.wake()
    place = {"number": number, "admitted": _admitted, "ticket": sign("ticket", customer, number)}
    return JSONResponse(place | ({"pass": sign("pass", customer, number)} if number <= _admitted else {}))


async def check_out_with_pass(request: Request) -> Response:
    verify("pass", customer_of(request), request.headers.get("x-pass", ""))
    return await check_out(request)


poller = Poller(advance, BATCH_INTERVAL_S / 5)
background = [poller.run]
routes = [
    Route("/waiting-room", show_place, methods=["GET", "POST"]),
    Route("/sale/checkout", check_out_with_pass, methods=["POST"]),
]
