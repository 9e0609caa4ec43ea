"""A value that one process publishes and a related process reads, without a system call or a lock on either side."""

import mmap
import pickle
import struct
import zlib
from typing import Final

_SLOT_BYTES: Final = 16 * 1024**2
"""Address space for one version. Only the pages that are written take memory."""
_SLOT_HEADER: Final = struct.Struct("QQI")
"""The version, the length and the CRC-32 of a slot's content."""
_VERSION: Final = 0
_PUBLISHED_MS: Final = 1


class SharedValue[T]:
    """Anonymous shared memory, which must be created before `os.fork`. Values must be immutable.

    Versions alternate between two slots, so a writer that is stopped or killed halfway leaves the previous one intact.
    """

    def __init__(self, value: T, now_ms: int) -> None:
        self._words = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("q")
        self._slots = mmap.mmap(-1, _SLOT_BYTES), mmap.mmap(-1, _SLOT_BYTES)
        self._value = value
        self._version = 0
        self._published_ms = now_ms
        self._words[_PUBLISHED_MS] = now_ms

    def publish(self, value: T, now_ms: int) -> None:
        """Replace the value, or confirm it if it is unchanged. Only one process may call this."""
        if value != self._value:
            content = pickle.dumps(value)
            version = self._version + 1
            record = _SLOT_HEADER.pack(version, len(content), zlib.crc32(content)) + content
            self._slots[version % 2][: len(record)] = record
            self._words[_VERSION] = version
            self._version = version
            self._value = value
        self._words[_PUBLISHED_MS] = now_ms

    def read(self) -> tuple[T, int]:
        """Return the newest value, and the time at which it was last published or confirmed."""
        for _ in self._slots:  # an attempt fails only if the writer overtakes it
            published_ms = self._words[_PUBLISHED_MS]
            version = self._words[_VERSION]
            if version == self._version or self._load(version):
                self._published_ms = published_ms
                break
        return self._value, self._published_ms

    def _load(self, version: int) -> bool:
        slot = self._slots[version % 2]
        stored_version, length, checksum = _SLOT_HEADER.unpack_from(slot)
        content = slot[_SLOT_HEADER.size : _SLOT_HEADER.size + length]
        if stored_version != version or zlib.crc32(content) != checksum:
            return False
        self._value = pickle.loads(content)
        self._version = version
        return True
