"""Whoever is refused for want of a server, or of a connection, is told when to come back."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from holdfast.proxy.answers import is_paused, none_reached, pool_is_busy, server_is_full, too_many_wait
from holdfast.wire.messages import Report

REFUSALS = partial(is_paused, "app"), partial(none_reached, "primary"), partial(pool_is_busy, 20)


@pytest.mark.parametrize("refuse", [*REFUSALS, partial(server_is_full, "too many clients"), too_many_wait])
def test_who_are_refused_together_do_not_return_together(refuse: Callable[[int], Report]) -> None:
    told_ms = set()
    for report in (refuse(3000) for _ in range(200)):
        retry_ms = int((report.detail or "").removeprefix("retry_after_ms="))
        assert f"Try again in {retry_ms} ms." in (report.hint or "")
        told_ms.add(retry_ms)
    assert 500 <= min(told_ms) < 750 < 1250 < max(told_ms) <= 1500
