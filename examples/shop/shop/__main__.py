"""The web process: `python -m shop --port 8001`. With `--setup`, it creates the tables and exits instead."""

import argparse
import asyncio
from typing import Any

import uvicorn

from shop import schema
from shop.app import create_app
from shop.settings import enabled, settings

KEEP_ALIVE_S = 75
"""Longer than nginx keeps an idle connection, so that nginx never sends a request on one that is being closed."""
LIMITS: dict[str, Any] = {"limit_concurrency": 4096, "ws_max_size": 64 << 10}
"""uvicorn counts idle connections and WebSockets as well, so its limit protects memory and is not load shedding."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m shop", description="Run a web process of the shop.")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=8001)
    parser.add_argument("--setup", action="store_true", help="create the missing tables and sample products, and exit")
    arguments = parser.parse_args()
    if not settings.database_url:
        parser.error("SHOP_DATABASE_URL is not set. Set it to a connection string that lists the proxies.")
    if arguments.setup:
        asyncio.run(schema.create(settings.database_url))
        return
    if not settings.secret:
        parser.error("SHOP_SECRET is not set. Give all web processes the same 32 or more random characters.")
    if not settings.provider_urls:
        parser.error("SHOP_PROVIDER_URLS is not set. List the payment providers' URLs, the preferred one first.")
    uvicorn.run(
        create_app(),
        host=arguments.host,
        port=arguments.port,
        access_log=False,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=5,
        **(LIMITS if enabled("memory_limits") else {}),
    )


if __name__ == "__main__":
    main()
