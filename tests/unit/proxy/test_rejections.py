"""Rejections for lack of a server or a connection tell the client when to retry."""

from collections.abc import Callable
from functools import partial

import pytest

from holdfast.core.pgwire.messages import ErrorReport
from holdfast.proxy.errors import (
    build_cluster_switch_error,
    build_connection_limit_error,
    build_hold_limit_error,
    build_no_server_error,
    build_pool_exhausted_error,
)

REFUSALS = (
    build_cluster_switch_error,
    partial(build_no_server_error, "primary"),
    partial(build_pool_exhausted_error, 20),
)


@pytest.mark.parametrize(
    "refuse", [*REFUSALS, partial(build_connection_limit_error, "too many clients"), build_hold_limit_error]
)
def test_retry_delays_are_jittered(refuse: Callable[[int], ErrorReport]) -> None:
    told_ms = set()
    for report in (refuse(3000) for _ in range(200)):
        retry_ms = int((report.detail or "").removeprefix("retry_after_ms="))
        assert f"Try again in {retry_ms} ms." in (report.hint or "")
        told_ms.add(retry_ms)
    assert 500 <= min(told_ms) < 750 < 1250 < max(told_ms) <= 1500
