"""A stand-in for the shop's external services: a payment provider, which can also serve recommendations.

Each provider is a process with its own ledger file, so its records survive any failure of the shop's database.

| Route | Purpose |
|---|---|
| ``POST /charges`` | Charge once per ``Idempotency-Key``: 200 if charged, 402 if refused. Both results are final. |
| ``GET /charges/{key}`` | The result for a key, or 404 |
| ``GET /ledger`` | List all results |
| ``POST /invoices``, ``GET /invoices`` | Send an invoice once per ``Idempotency-Key``, slowly; list the keys |
| ``GET /recommendations`` | Three product ids |
| ``GET /admin``, ``PUT /admin`` | Show the fault and the calls in flight; set ``fault`` and ``delay_s`` |
"""

import argparse
import asyncio
import json
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

FAULTS = ("none", "refuse", "down", "slow", "charge-then-timeout")
INVOICE_TIME_S = 1.5


class Provider:
    """The ledger and the injected fault of one provider."""

    def __init__(self, path: Path) -> None:
        self.file = path.open("a+", buffering=1)
        self.file.seek(0)
        self.ledger: dict[str, dict[str, Any]] = {entry["key"]: entry for entry in map(json.loads, self.file)}
        self.invoices: set[str] = set()
        self.fault = "none"
        self.delay_s = 0.0
        self.calls = self.in_flight = self.max_in_flight = 0
        self.charging: set[asyncio.Task[dict[str, Any]]] = set()

    @web.middleware
    async def count_calls(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if not request.path.startswith(("/charges", "/recommendations")):
            return await handler(request)
        self.calls += 1
        if self.fault == "down":
            raise web.HTTPServiceUnavailable
        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)
        try:
            return await handler(request)
        finally:
            self.in_flight -= 1

    async def delay_if(self, fault: str) -> None:
        if self.fault == fault:
            await asyncio.sleep(self.delay_s)

    async def record(self, charge: dict[str, Any]) -> dict[str, Any]:
        await self.delay_if("slow")
        if charge["key"] not in self.ledger:
            entry = charge | {"status": "refused" if self.fault == "refuse" else "charged"}
            print(json.dumps(entry), file=self.file)
            self.ledger[charge["key"]] = entry
        return self.ledger[charge["key"]]

    async def charge(self, request: web.Request) -> web.Response:
        try:
            body = await request.json()
            charge = {
                "key": request.headers["Idempotency-Key"],
                "order_id": str(body["order_id"]),
                "amount_cents": int(body["amount_cents"]),
            }
        except KeyError, TypeError, ValueError:
            raise web.HTTPBadRequest(text="send Idempotency-Key and a JSON body: order_id, amount_cents") from None
        # Like a real provider, complete the charge even if the caller has stopped waiting.
        task = asyncio.create_task(self.record(charge))
        self.charging.add(task)
        task.add_done_callback(self.charging.discard)
        entry = await asyncio.shield(task)
        if not charge.items() <= entry.items():
            raise web.HTTPUnprocessableEntity(text="the key belongs to a different charge; use a new key")
        await self.delay_if("charge-then-timeout")
        return web.json_response(entry, status=200 if entry["status"] == "charged" else 402)

    async def show_charge(self, request: web.Request) -> web.Response:
        if (entry := self.ledger.get(request.match_info["key"])) is None:
            raise web.HTTPNotFound
        return web.json_response(entry)

    async def show_ledger(self, request: web.Request) -> web.Response:
        return web.json_response(list(self.ledger.values()))

    async def send_invoice(self, request: web.Request) -> web.Response:
        await asyncio.sleep(INVOICE_TIME_S)
        self.invoices.add(request.headers["Idempotency-Key"])
        return web.Response(status=204)

    async def show_invoices(self, request: web.Request) -> web.Response:
        return web.json_response(list(self.invoices))

    async def recommend(self, request: web.Request) -> web.Response:
        await self.delay_if("slow")
        return web.json_response([1, 2, 3])

    async def show_status(self, request: web.Request) -> web.Response:
        return web.json_response(
            {name: getattr(self, name) for name in ("fault", "calls", "in_flight", "max_in_flight")}
        )

    async def set_fault(self, request: web.Request) -> web.Response:
        body = await request.json()
        if body.get("fault") not in FAULTS:
            raise web.HTTPBadRequest(text=f"unknown fault; use one of: {', '.join(FAULTS)}")
        self.fault = body["fault"]
        self.delay_s = float(body.get("delay_s", 30))
        self.calls = 0
        self.max_in_flight = self.in_flight
        return await self.show_status(request)


def create_app(ledger: Path) -> web.Application:
    provider = Provider(ledger)

    async def close(app: web.Application) -> None:
        provider.file.close()

    app = web.Application(middlewares=[provider.count_calls])
    app.on_cleanup.append(close)
    app.add_routes(
        [
            web.post("/charges", provider.charge),
            web.get("/charges/{key}", provider.show_charge),
            web.get("/ledger", provider.show_ledger),
            web.post("/invoices", provider.send_invoice),
            web.get("/invoices", provider.show_invoices),
            web.get("/recommendations", provider.recommend),
            web.get("/health", provider.show_status),
            web.get("/admin", provider.show_status),
            web.put("/admin", provider.set_fault),
        ]
    )
    return app


def main() -> None:
    parser = argparse.ArgumentParser(description="Run a stand-in payment provider on the loopback interface.")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--ledger", type=Path, required=True, help="file that keeps the charges")
    args = parser.parse_args()
    app = create_app(args.ledger)
    web.run_app(app, host="127.0.0.1", port=args.port, access_log=None, handler_cancellation=True, shutdown_timeout=0.1)


if __name__ == "__main__":
    main()
