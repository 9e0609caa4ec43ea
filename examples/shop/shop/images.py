"""An image pipeline: the cheapest result first, progress in a status row, and a limit on attempts."""

import asyncio
import base64
import io
import uuid

from procrastinate import RetryStrategy
from sqlalchemy import ForeignKey, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client.worker import enqueue
from shop.checkout import customer_of
from shop.context import background_sessions, browsing_db, queue
from shop.models import Base
from shop.settings import enabled

PRIORITIES = {96: 10, 1024: 0}
"""The priority of each size, which is the length of the longer side in pixels."""
MAX_ATTEMPTS = 3
MAX_PIXELS = 25_000_000


class Image(Base):
    """An uploaded image. A larger shop would keep the data in object storage."""

    __tablename__ = "images"

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    data: Mapped[bytes]


class Rendition(Base):
    """An image in one size: queued, running, done or set_aside."""

    __tablename__ = "renditions"

    image_id: Mapped[uuid.UUID] = mapped_column(ForeignKey("images.id"), primary_key=True)
    size: Mapped[int] = mapped_column(primary_key=True)
    status: Mapped[str] = mapped_column(default="queued")
    attempts: Mapped[int] = mapped_column(default=0)
    data: Mapped[bytes | None]


def resize(data: bytes, size: int) -> bytes:
    import PIL.Image  # Only workers need it.

    with PIL.Image.open(io.BytesIO(data), formats=["JPEG", "PNG"]) as image, io.BytesIO() as output:
        if image.width * image.height > MAX_PIXELS:
            raise ValueError(f"the image has more than {MAX_PIXELS} pixels")
        image.thumbnail((size, size))
        image.convert("RGB").save(output, "JPEG")
        return output.getvalue()


@queue.task(queue="images", retry=RetryStrategy(wait=1))
async def render(image_id: str, size: int) -> None:
    key = (uuid.UUID(image_id), size)
    # The attempt commits before the work starts, so it counts even if the image crashes the worker.
    async with background_sessions.begin() as session:
        rendition = await session.get_one(Rendition, key, with_for_update=True)
        if rendition.status == "done":
            return
        if enabled("staged_pipeline") and rendition.attempts >= MAX_ATTEMPTS:
            rendition.status = "set_aside"
            return
        rendition.status = "running"
        rendition.attempts = rendition.attempts + 1
        original = await session.get_one(Image, key[0])
    data = await asyncio.to_thread(resize, original.data, size)
    async with background_sessions.begin() as session:
        session.add(rendition)
        rendition.status = "done"
        rendition.data = data


@browsing_db.transaction(deadline=20)
async def add_image(session: AsyncSession, encoded: str) -> str:
    image = Image(id=uuid.uuid4(), data=base64.b64decode(encoded))
    session.add(image)
    await session.flush()
    for size, priority in PRIORITIES.items():
        session.add(Rendition(image_id=image.id, size=size))
        task = render.configure(priority=priority if enabled("staged_pipeline") else 0)
        await enqueue(session, task, image_id=str(image.id), size=size)
    return str(image.id)


async def upload_image(request: Request) -> Response:
    encoded = base64.b64encode(await request.body()).decode()
    return JSONResponse({"image_id": await add_image(encoded, scope=customer_of(request), step="image")}, 202)


async def show_progress(request: Request) -> Response:
    query = select(Rendition.size, Rendition.status).where(Rendition.image_id == request.path_params["id"])
    async with browsing_db.read() as session:
        progress = {row.size: row.status for row in await session.execute(query)}
    if not progress:
        raise HTTPException(404, "unknown_image")
    return JSONResponse(progress)


async def show_rendition(request: Request) -> Response:
    async with browsing_db.read() as session:
        rendition = await session.get(Rendition, (request.path_params["id"], request.path_params["size"]))
        if rendition is None or rendition.data is None:
            raise HTTPException(404, "rendition_not_ready")
        return Response(rendition.data, media_type="image/jpeg")


routes = [
    Route("/images", upload_image, methods=["POST"]),
    Route("/images/{id:uuid}", show_progress),
    Route("/images/{id:uuid}/{size:int}", show_rendition),
]
