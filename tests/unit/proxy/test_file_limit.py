"""The proxy's limit on open files."""

import resource
from collections.abc import Iterator

import pytest
from structlog.testing import capture_logs

from holdfast.proxy.file_limit import RESERVED_FILES, raise_file_limit
from tests.support.proxy.cluster import Cluster


@pytest.fixture
def few_files() -> Iterator[tuple[int, int]]:
    """Halve the soft limit, and yield the soft and hard limits."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = before[1] // 2, before[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    yield soft, hard
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


async def test_proxy_raises_soft_limit_to_hard_limit(few_files: tuple[int, int], cluster: Cluster) -> None:
    await cluster.start()
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (few_files[1], few_files[1])


@pytest.mark.parametrize(("missing", "expected"), [(0, []), (1, ["proxy.file_limit_too_low"])])
def test_warning_is_logged_only_if_hard_limit_is_too_low(
    few_files: tuple[int, int], missing: int, expected: list[str]
) -> None:
    with capture_logs() as logs:
        raise_file_limit(few_files[1] - RESERVED_FILES + missing)
    assert [entry["event"] for entry in logs] == expected
