"""The last good answers, within a bound of memory."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from holdfast.admission.result_cache import ENTRY_OVERHEAD_BYTES, ENTRY_SIZE_DIVISOR, CachedResult, ResultCache

ROOM = 10 * ENTRY_OVERHEAD_BYTES * ENTRY_SIZE_DIVISOR


def test_an_answer_is_given_until_it_is_too_old() -> None:
    answers = ResultCache(ROOM)
    answers.put("q", 1, b"one", 100.0)
    assert answers.get("q", 100.0, 5) == CachedResult(b"one", 0.0)
    assert answers.get("q", 105.0, 5) == CachedResult(b"one", 5.0)
    assert answers.get("q", 105.1, 5) is None
    assert answers.get("other", 100.0, 5) is None
    answers.put("q", 1, b"two", 104.0)
    assert answers.get("q", 105.1, 5) == CachedResult(b"two", 105.1 - 104.0)


def test_who_was_asked_for_least_lately_goes_first() -> None:
    size = ENTRY_OVERHEAD_BYTES + 10
    answers = ResultCache(ENTRY_SIZE_DIVISOR * size)
    for number in range(ENTRY_SIZE_DIVISOR):
        answers.put(number, 0, bytes(10), 0.0)
    assert answers.get(0, 0.0, 1) is not None
    answers.put("new", 0, bytes(10), 0.0)
    assert answers.get(1, 0.0, 1) is None
    assert answers.get(0, 0.0, 1) is not None


def test_one_that_is_too_large_is_not_kept_nor_is_its_former_one() -> None:
    answers = ResultCache(ROOM)
    answers.put("q", 0, b"small", 0.0)
    answers.put("q", 0, bytes(answers.max_entry_bytes), 0.0)
    assert answers.get("q", 0.0, 1) is None
    assert (len(answers), answers.size_bytes) == (0, 0)


def test_without_room_nothing_is_kept() -> None:
    answers = ResultCache(ROOM)
    answers.put("q", 0, b"one", 0.0)
    answers.resize(0)
    assert (len(answers), answers.size_bytes) == (0, 0)
    answers.put("q", 0, b"", 0.0)
    assert len(answers) == 0


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 3000), st.booleans()), max_size=60), st.integers(0, 40_000))
def test_the_bound_is_kept(steps: list[tuple[int, int, bool]], bytes_max: int) -> None:
    answers = ResultCache(bytes_max)
    for question, size, is_asked in steps:
        if is_asked:
            answers.get(question, 1.0, 5)
        else:
            answers.put(question, 8, bytes(size), 1.0)
        assert 0 <= answers.size_bytes <= bytes_max
    for question in range(10):
        answers.remove(question)
    assert (len(answers), answers.size_bytes) == (0, 0)
