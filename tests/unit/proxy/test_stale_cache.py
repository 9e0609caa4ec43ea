"""The limits on the size and the age of cached results."""

from unittest.mock import Mock

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.reads import stale_cache
from holdfast.proxy.reads.stale_cache import ResultRecorder, StaleCache

POLICY = DEFAULT_POLICY.with_changes({"stale_cache_mib": 1})


@pytest.mark.parametrize("workers", [1, 4])
def test_workers_share_the_memory_limit(workers: int) -> None:
    cache = StaleCache()
    cache.apply_policy(POLICY, workers)
    for number in range(200):
        cache.put((number,), bytes(10_000))
    assert 0.9 * 1024**2 < workers * cache.status()["size_bytes"] <= 1024**2
    cache.apply_policy(DEFAULT_POLICY, workers)
    assert cache.status()["entries"] == 0


def test_result_is_served_up_to_the_accepted_age(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=0)
    monkeypatch.setattr(stale_cache, "time", Mock(monotonic=clock))
    cache = StaleCache()
    cache.apply_policy(POLICY)
    cache.put((b"query",), b"rows")
    clock.return_value = 10
    assert (cache.find((b"query",), 10) or b"").endswith(b"rows")
    assert cache.find((b"query",), 9) is None


@pytest.mark.parametrize(("kinds", "expected"), [(b"TDDCZ", True), (b"TDEZ", False), (b"TCTCZ", False), (b"TD", False)])
def test_only_one_complete_result_can_be_cached(kinds: bytes, expected: bool) -> None:
    cache = StaleCache()
    cache.apply_policy(POLICY)
    recorder = ResultRecorder(cache, ())
    for kind in kinds:
        assert recorder.add(bytes([kind, 0, 0, 0, 4]))
    assert recorder.has_single_result() is expected
    assert not recorder.add(bytes(cache.max_result_bytes))


def test_only_the_operator_can_accept_an_old_result() -> None:
    query = b"/* holdfast: stale=999999999 */ select * from prices"
    cache = StaleCache()
    cache.apply_policy(POLICY)
    assert cache.get_max_age_s(query) == 300
    assert cache.get_max_age_s(b"/* holdfast: stale=5 */ select * from prices") == 5
    for limit_s in (10, 3600):
        cache.apply_policy(POLICY.with_changes({"max_staleness_s_by_query": {fingerprint(query).id: limit_s}}))
        assert cache.get_max_age_s(query) == limit_s
