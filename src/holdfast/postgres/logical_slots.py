"""The logical slots in a data directory, which a change of the primary could lose."""

import asyncio
import contextlib
import struct
from functools import partial
from typing import Final

from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import InstanceLayout

MARKER_FILE: Final = "holdfast.json"
_STATE_FIELDS: Final = struct.Struct("=80xII")
"""The database and the persistency in a slot's state file, after its header and name (``ReplicationSlotOnDisk``)."""


def is_logical(instance: Instance) -> bool:
    """Return whether the running server is known to have ``wal_level = logical``."""
    return (instance.startup_settings or {}).get("wal_level") == "logical"


def list_marked(layout: InstanceLayout) -> list[str]:
    """Return the names of the slots that an agent maintains. On a standby, these are the copies."""
    with contextlib.suppress(OSError):
        return sorted(path.parent.name for path in (layout.data_dir / "pg_replslot").glob(f"*/{MARKER_FILE}"))
    return []


def list_persistent(layout: InstanceLayout) -> list[str]:
    """Return the names of the logical slots that survive a restart. The server may be stopped. The call blocks."""
    names = []
    for directory in sorted((layout.data_dir / "pg_replslot").iterdir()):
        if directory.suffix:  # a slot that is being created or dropped
            continue
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if len(state := (directory / "state").read_bytes()) < _STATE_FIELDS.size:
                raise OSError(f"{directory}/state is truncated")
            database, persistency = _STATE_FIELDS.unpack_from(state)
            if database != 0 and persistency == 0:
                names.append(directory.name)
    return names


class SlotLister:
    """The slots of one running or stopped server."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._lock = asyncio.Lock()

    async def list_names(self) -> list[str]:
        """Name the slots. Raises `HoldfastError` and `OSError`."""
        async with self._lock:  # a concurrent call would be taken for a stalled one
            return await self._instance.run_disk_io("slot names", partial(list_persistent, self._instance.layout))

    async def list_not_ready(self, node: str) -> list[str]:
        """Describe the slots that a switchover to ``node`` loses if nothing copies them: all."""
        try:
            return [f'slot "{name}" has no copy on {node}' for name in await self.list_names()]
        except (HoldfastError, OSError) as error:
            return [f"could not check the logical slots: {error}"]
