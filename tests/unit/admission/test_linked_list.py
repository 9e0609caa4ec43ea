"""A row keeps its order whoever leaves it."""

from __future__ import annotations

from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from holdfast.admission.linked_list import LinkedList, ListNode


@given(st.lists(st.tuples(st.sampled_from(("append", "prepend", "remove", "remove", "again")), st.integers(0, 5))))
def test_a_row_is_a_deque(steps: list[tuple[str, int]]) -> None:
    row, known, left = LinkedList(), deque[ListNode](), ListNode()
    for what, number in steps:
        if what == "append":
            placed = ListNode()
            row.append(placed)
            known.append(placed)
        elif what == "prepend":
            placed = ListNode()
            row.prepend(placed)
            known.appendleft(placed)
        elif what == "remove" and known:
            left = known[number % len(known)]
            row.remove(left)
            known.remove(left)
        elif what == "again":
            row.remove(left)  # who is not there is left alone
        assert list(row) == list(known)
        assert len(row) == len(known)
        assert (row.first, row.last) == ((known[0], known[-1]) if known else (None, None))
        assert [placed.linked_list for placed in known] == [row] * len(known)


def test_who_left_one_row_can_stand_in_another() -> None:
    one, other, placed = LinkedList(), LinkedList(), ListNode()
    one.append(placed)
    one.remove(placed)
    other.prepend(placed)
    one.remove(placed)
    assert (list(one), list(other)) == ([], [placed])


def test_each_may_leave_while_the_row_is_walked() -> None:
    row = LinkedList()
    for _ in range(3):
        row.append(ListNode())
    for placed in row:
        row.remove(placed)
    assert not row
