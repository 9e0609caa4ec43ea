"""A customer who follows the retry rules of the shop's HTTP interface."""

import asyncio
import uuid
from collections.abc import Mapping

from shop_drills.load import Replies, Reply
from shop_drills.trial import Trial

_MAX_REQUESTS = 5


async def buy(trial: Trial, items: Mapping[int, int], responses: Replies) -> Reply:
    """Order ``items``, and repeat the request with the same key after a 503 or without a response.

    Append every reply to ``responses``, and return the last.
    """
    key = uuid.uuid4().hex
    for _ in range(_MAX_REQUESTS):
        responses.append(reply := await trial.checkout(items, key=key, timeout_s=40))
        if reply.status not in (0, 503):
            break
        await asyncio.sleep(int(reply.headers.get("Retry-After", 1)) * trial.random.uniform(1, 1.5))
    return reply
