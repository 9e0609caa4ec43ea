"""Expiry, eviction and memory limit of the result cache."""

from hypothesis import given
from hypothesis import strategies as st

from holdfast.proxy.admission.result_lru import ENTRY_OVERHEAD_BYTES, ENTRY_SIZE_DIVISOR, CachedResult, ResultCache

CAPACITY_BYTES = 10 * ENTRY_OVERHEAD_BYTES * ENTRY_SIZE_DIVISOR


def test_result_is_returned_until_max_age() -> None:
    cache = ResultCache(CAPACITY_BYTES)
    cache.put("q", 1, b"one", 100.0)
    assert cache.get("q", 100.0, 5) == CachedResult(b"one", 0.0)
    assert cache.get("q", 105.0, 5) == CachedResult(b"one", 5.0)
    assert cache.get("q", 105.1, 5) is None
    assert cache.get("other", 100.0, 5) is None
    cache.put("q", 1, b"two", 104.0)
    assert cache.get("q", 105.1, 5) == CachedResult(b"two", 105.1 - 104.0)


def test_least_recently_used_entry_is_evicted_first() -> None:
    size = ENTRY_OVERHEAD_BYTES + 10
    cache = ResultCache(ENTRY_SIZE_DIVISOR * size)
    for number in range(ENTRY_SIZE_DIVISOR):
        cache.put(number, 0, bytes(10), 0.0)
    assert cache.get(0, 0.0, 1) is not None
    cache.put("new", 0, bytes(10), 0.0)
    assert cache.get(1, 0.0, 1) is None
    assert cache.get(0, 0.0, 1) is not None


def test_oversized_result_is_not_cached_and_removes_old_entry() -> None:
    cache = ResultCache(CAPACITY_BYTES)
    cache.put("q", 0, b"small", 0.0)
    cache.put("q", 0, bytes(cache.max_entry_bytes), 0.0)
    assert cache.get("q", 0.0, 1) is None
    assert (len(cache), cache.size_bytes) == (0, 0)


def test_zero_capacity_caches_nothing() -> None:
    cache = ResultCache(CAPACITY_BYTES)
    cache.put("q", 0, b"one", 0.0)
    cache.resize(0)
    assert (len(cache), cache.size_bytes) == (0, 0)
    cache.put("q", 0, b"", 0.0)
    assert len(cache) == 0


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 3000), st.booleans()), max_size=60), st.integers(0, 40_000))
def test_size_never_exceeds_capacity(steps: list[tuple[int, int, bool]], bytes_max: int) -> None:
    cache = ResultCache(bytes_max)
    for key, size, is_lookup in steps:
        if is_lookup:
            cache.get(key, 1.0, 5)
        else:
            cache.put(key, 8, bytes(size), 1.0)
        assert 0 <= cache.size_bytes <= bytes_max
    for key in range(10):
        cache.remove(key)
    assert (len(cache), cache.size_bytes) == (0, 0)
