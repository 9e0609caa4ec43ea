"""Cheaper imports for the commands that operators run on a saturated host, where imports take most of the time."""

import gc
import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast.core.config.settings import ClientSettings, NodeSettings, ProxySettings, WitnessSettings


def import_structlog() -> None:
    """Import structlog without rich and Pygments, which take 5 MB and would only add color to tracebacks."""
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
    try:
        importlib.import_module("structlog")
    finally:
        if sys.modules["rich"] is None:
            del sys.modules["rich"]


def import_aiohttp(settings: ClientSettings | NodeSettings | ProxySettings | WitnessSettings) -> None:
    """Import aiohttp for a process that passes a TLS context with each request.

    The import parses all certificate authorities of the system twice, for default contexts. That is skipped if the
    cluster has its own authority; a request that used those contexts anyway would trust fewer servers, never more.
    """
    if settings.tls is None or settings.dcs.ca_file is None:
        return
    original = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        del os.environ["SSL_CERT_FILE"]
        if original is not None:
            os.environ["SSL_CERT_FILE"] = original


@contextmanager
def suspend_garbage_collection() -> Iterator[None]:
    """Exempt what a short block creates, which is mostly modules, from garbage collection, also at exit."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
