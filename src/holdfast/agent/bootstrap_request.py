"""A request to create the cluster that, unlike a flag in a service definition, applies only once."""

from collections.abc import Callable
from pathlib import Path

from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

REQUEST_FILE = "bootstrap"


class BootstrapRequest:
    """The file ``bootstrap`` in the state directory, so that it is lost together with the promised epoch."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / REQUEST_FILE
        self.exists = path_exists(self._path)

    async def remove_when(self, cluster_exists: Callable[[], bool]) -> None:
        if self.exists:
            await Wait(None).until(cluster_exists)
            await run_in_thread(remove_durably, self._path)
            self.exists = False
