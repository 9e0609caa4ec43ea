"""Supported etcd versions."""

import re

EtcdVersion = tuple[int, int, int]

MIN_VERSION: EtcdVersion = (3, 4, 0)
"""First version with the /v3 gateway paths, progress requests and non-blocking reads."""

TESTED_SERIES = (3, 5)
"""The series that the launcher obtains for the tests if the machine has an older one."""

_DURABLE_FROM: dict[tuple[int, int], EtcdVersion] = {(3, 4): (3, 4, 22), (3, 5): (3, 5, 6)}
"""Earlier releases of these series can lose data or become inconsistent when they are killed."""

SECURE_RELEASES = "3.4.44, 3.5.30, 3.6.11"
"""The first releases that enforce roles in all requests (CVE-2026-33343, CVE-2026-33413 and CVE-2026-44283)."""

_NUMBER = re.compile(r"(\d+)\.(\d+)\.(\d+)")


def parse_version(text: str) -> EtcdVersion | None:
    """Extract the version from text such as ``3.6.0-rc.1`` or the output of ``etcd --version``."""
    match = _NUMBER.search(text)
    return (int(match[1]), int(match[2]), int(match[3])) if match else None


def is_supported(version: EtcdVersion) -> bool:
    return version >= MIN_VERSION


def survives_kill(version: EtcdVersion) -> bool:
    """Return whether this release is free of the known defects that lose data when etcd is killed."""
    return version >= _DURABLE_FROM.get(version[:2], MIN_VERSION)
