"""Removal of the shared memory that a killed server leaves behind.

PostgreSQL frees its files in `/dev/shm` and its System V segment only at the next start in the same data directory. The
number of segments is limited (`kernel.shmmni`), so they must be removed together with a data directory.
"""

import contextlib
import ctypes
import struct
from dataclasses import dataclass
from pathlib import Path

from holdfast.system.file_status import path_exists

_DSM_FILE_PREFIX = "/dev/shm/PostgreSQL."
_SYSV_MAPPING_PREFIX = "/SYSV"
_SYSV_SEGMENTS_FILE = Path("/proc/sysvipc/shm")
_KEY_LINE = 6
"""Index of the line in `postmaster.pid` with the segment's key and ID."""
_IPC_RMID = 0
_SHM_RDONLY = 0o10000
_SEGMENT_HEADER = struct.Struct("=I20xI")
_SEGMENT_MAGIC = 679834894
_CONTROL_HEADER = struct.Struct("=II8x")
_CONTROL_MAGIC = 0x9A503D32
_CONTROL_ITEM = struct.Struct("=I36x")
"""Layouts of PostgreSQL 14 to 18 on 64-bit hosts. No file is removed if a magic number differs."""


@dataclass(frozen=True, slots=True)
class SharedMemory:
    """Dynamic shared memory files and System V segment IDs."""

    files: frozenset[Path] = frozenset()
    segments: frozenset[int] = frozenset()

    def __or__(self, other: SharedMemory) -> SharedMemory:
        return SharedMemory(self.files | other.files, self.segments | other.segments)


def find_mapped_shared_memory(*pids: int) -> SharedMemory:
    """Return the shared memory that these processes have mapped, skipping those that cannot be inspected."""
    files: set[Path] = set()
    segments: set[int] = set()
    for pid in pids:
        try:
            maps = Path(f"/proc/{pid}/maps").read_text()
        except OSError:
            continue
        for line in maps.splitlines():
            if f" {_DSM_FILE_PREFIX}" in line:
                files.add(Path(line.split()[5]))
            elif f" {_SYSV_MAPPING_PREFIX}" in line:
                segments.add(int(line.split()[4]))  # the inode column holds the segment ID
    return SharedMemory(frozenset(files), frozenset(segments))


def find_orphaned_shared_memory(data_dir: Path) -> SharedMemory:
    """Return the shared memory left by the last server of a data directory, if it was killed."""
    try:
        key, segment = map(int, (data_dir / "postmaster.pid").read_text().splitlines()[_KEY_LINE].split())
    except OSError, ValueError, IndexError:
        return SharedMemory()
    if (key, 0) != _list_segments().get(segment):
        return SharedMemory()  # the ID was reused, or the segment is in use
    return SharedMemory(_find_dsm_files(segment), frozenset({segment}))


def _find_dsm_files(segment: int) -> frozenset[Path]:
    """Follow the segment header (storage/pg_shmem.h) to the control file, which lists the others (dsm.c)."""
    libc = ctypes.CDLL(None)
    libc.shmat.restype = ctypes.c_void_p
    address = libc.shmat(segment, None, _SHM_RDONLY)
    if address in (None, ctypes.c_void_p(-1).value):
        return frozenset()
    magic, control = _SEGMENT_HEADER.unpack(ctypes.string_at(address, _SEGMENT_HEADER.size))
    libc.shmdt(ctypes.c_void_p(address))
    first = Path(f"{_DSM_FILE_PREFIX}{control}")
    try:
        raw = first.read_bytes() if magic == _SEGMENT_MAGIC else b""
    except OSError:
        raw = b""
    if len(raw) < _CONTROL_HEADER.size:
        return frozenset()
    magic, count = _CONTROL_HEADER.unpack_from(raw)
    if magic != _CONTROL_MAGIC:
        return frozenset()
    items = raw[_CONTROL_HEADER.size : _CONTROL_HEADER.size + count * _CONTROL_ITEM.size]
    others = (Path(f"{_DSM_FILE_PREFIX}{handle}") for (handle,) in _CONTROL_ITEM.iter_unpack(items))
    return frozenset({first, *(file for file in others if path_exists(file))})


def remove_shared_memory(shared: SharedMemory) -> None:
    """Remove shared memory. The kernel frees a segment when its last process detaches."""
    for file in shared.files:
        with contextlib.suppress(OSError):
            file.unlink()
    libc = ctypes.CDLL(None)
    for segment in shared.segments:
        libc.shmctl(segment, _IPC_RMID, None)


def _list_segments() -> dict[int, tuple[int, int]]:
    """Return the key and the number of attached processes of each segment, by ID."""
    try:
        lines = _SYSV_SEGMENTS_FILE.read_text().splitlines()[1:]
    except OSError:
        return {}
    fields = [line.split() for line in lines]
    return {int(f[1]): (int(f[0]) & 0xFFFFFFFF, int(f[6])) for f in fields}
