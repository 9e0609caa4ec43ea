"""``shop-bad-release``. As a program, this module is a web process with three new versions of the listing."""

import asyncio
import itertools
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from holdfast_lab.drill.hosts.probes import wait_until
from shop_drills.deployment import APPS
from shop_drills.load import Replies, Reply
from shop_drills.trial import ShopDrill, Trial

_RATE: Final = 100
_DELAY_S: Final = 1
_TIMEOUT_S: Final = 120
_PROPAGATION_S: Final = 2
_OBSERVATION_S: Final = 3


async def _release(trial: Trial, name: str) -> tuple[list[dict[str, Any]], Replies, Replies]:
    """Start a release under load. Return its states, the replies until it is decided, and those afterwards."""
    customers = itertools.count()
    path = f"/internal/releases/{name}"
    states = [(await trial.request("PUT", path)).json()]

    async def browse(_: int) -> Reply:
        number = next(customers)
        return await trial.get(f"/{name}/{number % 900 + 1}", headers={"X-Customer": str(number)})

    async def is_decided() -> bool:
        if (reply := await trial.get(path)).ok:
            states.append(reply.json())
        return bool(states[-1]["status"] != "growing")

    decided = asyncio.Event()
    load = trial.load(browse, trial.scale(_RATE), _TIMEOUT_S, until=decided)
    await wait_until(is_decided, _TIMEOUT_S, 0.5)
    await asyncio.sleep(_PROPAGATION_S)
    decided.set()
    return states, await load, await trial.load(browse, trial.scale(_RATE), _OBSERVATION_S)


def _count_new(replies: Replies) -> int:
    return len(replies.where(lambda reply: reply.status == 500 or "X-Release" in reply.headers))


async def _run(trial: Trial) -> None:
    shop = trial.shop
    await shop.kill(*APPS)
    for app in APPS:
        await shop.start(app, command=["-m", __name__, "--port", str(shop.ports[app])])
    for name, reason in (("failing", "errors"), ("slow", "latency")):
        states, during, after = await _release(trial, name)
        trial.confirm(_count_new(during), f"the {name} release received requests")
        trial.require(f"{name} release: withdrawn for its {reason}", states[-1]["reason"] == reason, at_least=1)
        trial.require(f"{name} release: largest share", max(state["percent"] for state in states), "%", at_most=10)
        trial.require(f"{name} release: requests in the last {_OBSERVATION_S} s", _count_new(after))
        trial.note(f"{name} release: requests before that", _count_new(during))
    if trial.factor > 1:  # at the normal rate, the four steps need about six minutes
        states, _, after = await _release(trial, "correct")
        trial.require("correct release: final share", 100 * _count_new(after.ok) / len(after.ok), "%", at_least=100)
        trial.note("correct release: steps", len({state["percent"] for state in states}))


def _serve() -> None:
    from shop import releases
    from shop.__main__ import main
    from shop.catalogue import show_listing

    async def correct(request: Request) -> Response:
        response = await show_listing(request)
        response.headers["X-Release"] = "new"
        return response

    async def failing(request: Request) -> Response:
        if request.path_params["first_id"] % 2:
            raise LookupError("the drill's defect")
        return await correct(request)

    async def slow(request: Request) -> Response:
        await asyncio.sleep(_DELAY_S)
        return await correct(request)

    flags = [releases.Flag(handler.__name__, show_listing, handler) for handler in (correct, failing, slow)]
    releases.routes += [Route(f"/{flag.name}/{{first_id:int}}", flag.handle) for flag in flags]
    vars(releases)["background"] = [flag.run for flag in flags]
    main()


DRILLS = (
    ShopDrill(
        name="shop-bad-release",
        scenario="G19",
        title="A bad release is withdrawn before most customers receive it",
        fault="a release that fails for half of the products, and one that takes 1 s longer",
        proves="Both are withdrawn at a share of 10 % without an operator, and a correct release reaches 100 %.",
        switches=("gradual_release",),
        components=APPS,
        run=_run,
    ),
)

if __name__ == "__main__":
    _serve()
