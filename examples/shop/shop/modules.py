"""The list of modules that make up the shop.

Importing a module registers its tables (subclasses of `models.Base`) and its jobs. It may also define:

- `routes`: Starlette routes.
- `background`: coroutine functions that run in each web process until it stops.
- `setup`: a coroutine function that receives an `AsyncSession` when the tables have been created or emptied.
- `statistics`: a function that returns numbers by name, which `/internal/counters` adds to `context.counters`.
"""

import importlib
from typing import Any

MODULES = (
    "pools",
    "catalogue",
    "order_queue",  # If there is a queue, its /checkout must be matched first.
    "checkout",
    # Transactions
    "inventory",
    "history",
    "settlement",
    #
    # Caches
    "product_cache",
    "product_filter",
    "product_pages",
    #
    # Jobs and other services
    "payments",
    "backlog",
    "invoices",
    "images",
    "sales",
    #
    # Real-time features
    "page_views",
    "order_events",
    "order_stream",
    "waiting_room",
    "presence",
    "dispatch",
    "positions",
    #
    # Operation
    "releases",
    "activity",
    "resolver",
    #
)


def collect(attribute: str) -> list[Any]:
    """Import every module, and return the values of an attribute in those that define it."""
    modules = [importlib.import_module(f"shop.{name}") for name in MODULES]
    return [getattr(module, attribute) for module in modules if hasattr(module, attribute)]
