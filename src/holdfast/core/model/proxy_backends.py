"""The report by which a proxy tells an agent which backends are its own, as ``pg_stat_activity`` cannot."""

import hashlib
from typing import Final

from pydantic import BaseModel, Field

from holdfast.core.model.dcs_keys import split_scope

PROXY_BACKENDS_PATH: Final = "/proxy-backends"


def derive_process_id(secret: str) -> str:
    """Return the public name of a proxy's read lease, from which no other process can learn the ``secret``."""
    return split_scope(secret)[0] + hashlib.sha256(secret.encode()).hexdigest()[:32]


class ProxyBackends(BaseModel, frozen=True):
    """All backends of one proxy process on one server. ``secret`` proves that the process itself reports."""

    secret: str = Field(repr=False)
    pids: frozenset[int]
