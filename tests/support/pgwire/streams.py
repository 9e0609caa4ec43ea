"""Fragmentation of byte streams."""

from collections.abc import Iterator


def cut_at(stream: bytes, cuts: list[int]) -> Iterator[bytes]:
    """Yield the pieces of `stream`, split at the offsets in `cuts`."""
    begin = 0
    for end in sorted({cut for cut in cuts if 0 < cut < len(stream)} | {len(stream)}):
        yield stream[begin:end]
        begin = end
