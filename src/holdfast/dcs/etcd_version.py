"""Which etcd will do: one place for the client and for whoever starts a server."""

from __future__ import annotations

import re

EtcdVersion = tuple[int, int, int]

MIN_VERSION: EtcdVersion = (3, 4, 0)
"""The first with the /v3 gateway paths, progress requests and non-blocking reads that the client uses."""

_DURABLE_FROM: dict[tuple[int, int], EtcdVersion] = {(3, 4): (3, 4, 22), (3, 5): (3, 5, 6)}
"""Older ones of these series can lose or diverge in data when they are killed (etcd's own advice is to upgrade)."""

_NUMBER = re.compile(r"(\d+)\.(\d+)\.(\d+)")


def parse_version(text: str) -> EtcdVersion | None:
    """The version in ``3.5.1``, ``3.6.0-rc.1`` or the output of ``etcd --version``; None if there is none."""
    match = _NUMBER.search(text)
    return (int(match[1]), int(match[2]), int(match[3])) if match else None


def format_version(version: EtcdVersion) -> str:
    """The usual way to write it."""
    return ".".join(map(str, version))


def is_supported(version: EtcdVersion) -> bool:
    """Whether Holdfast works with this etcd at all."""
    return version >= MIN_VERSION


def survives_kill(version: EtcdVersion) -> bool:
    """Whether this etcd keeps its data consistent when it is killed."""
    return version >= _DURABLE_FROM.get(version[:2], MIN_VERSION)
