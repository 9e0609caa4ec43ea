"""The report from which an agent knows the sessions of a proxy. ``pg_stat_activity`` does not tell them apart."""

from __future__ import annotations

from typing import Final

from pydantic import BaseModel

PROXY_BACKENDS_PATH: Final = "/proxy-backends"


class ProxyBackends(BaseModel, frozen=True):
    """All backends of one proxy process on one server. ``process_id`` is the name of the process's read lease."""

    process_id: str
    pids: frozenset[int]
