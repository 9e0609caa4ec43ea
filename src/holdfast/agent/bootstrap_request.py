"""A request to create the cluster that, unlike a flag in a service definition, applies only once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably
from holdfast.system.threads import run_in_thread

REQUEST_FILE = "bootstrap"
_POLL_INTERVAL_S = 1


class BootstrapRequest:
    """The file ``bootstrap`` in the state directory, so that it is lost together with the promised epoch."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / REQUEST_FILE
        self.exists = path_exists(self._path)

    async def remove_when(self, cluster_exists: Callable[[], bool]) -> None:
        while self.exists:
            await asyncio.sleep(_POLL_INTERVAL_S)
            if cluster_exists():
                await run_in_thread(remove_durably, self._path)
                self.exists = False
