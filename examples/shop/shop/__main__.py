"""The web process: `python -m shop --port 8001`. With `--setup`, it creates the tables and exits instead."""

import argparse
import asyncio
from typing import Any

import uvicorn
from sqlalchemy.exc import DBAPIError

from shop import schema
from shop.app import create_app
from shop.settings import enabled, require, settings

KEEP_ALIVE_S = 75
"""Longer than nginx keeps an idle connection, so that nginx never sends a request on one that is being closed."""
LIMITS: dict[str, Any] = {"limit_concurrency": 4096, "ws_max_size": 64 << 10}
"""uvicorn counts idle connections and WebSockets as well, so its limit protects memory and is not load shedding."""


def set_up() -> None:
    require("database_url")
    try:
        asyncio.run(schema.create(settings.database_url))
    except DBAPIError as error:
        raise SystemExit(
            f"could not create the tables: {error.orig}\n"
            "SHOP_DATABASE_URL must name a read-write port, an empty database and its owner. Check the password, too."
        ) from None
    print("The tables and the sample products are ready.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m shop", description="Run a web process of the shop.")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=8001)
    parser.add_argument("--setup", action="store_true", help="create the missing tables and sample products, and exit")
    arguments = parser.parse_args()
    if arguments.setup:
        set_up()
        return
    require("database_url", "provider_urls", "secret")
    uvicorn.run(
        create_app(),
        host=arguments.host,
        port=arguments.port,
        lifespan="on",  # By default, uvicorn keeps serving after an error in the setup of a middleware.
        access_log=False,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=5,
        **(LIMITS if enabled("memory_limits") else {}),
    )


if __name__ == "__main__":
    main()
