"""Intrusive doubly linked list."""

from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from holdfast.proxy.admission.linked_list import LinkedList, ListNode


@given(st.lists(st.tuples(st.sampled_from(("append", "prepend", "remove", "remove", "again")), st.integers(0, 5))))
def test_list_behaves_like_deque(steps: list[tuple[str, int]]) -> None:
    nodes, expected, removed = LinkedList(), deque[ListNode](), ListNode()
    for action, number in steps:
        if action == "append":
            node = ListNode()
            nodes.append(node)
            expected.append(node)
        elif action == "prepend":
            node = ListNode()
            nodes.prepend(node)
            expected.appendleft(node)
        elif action == "remove" and expected:
            removed = expected[number % len(expected)]
            nodes.remove(removed)
            expected.remove(removed)
        elif action == "again":
            nodes.remove(removed)  # removing an absent node does nothing
        assert list(nodes) == list(expected)
        assert len(nodes) == len(expected)
        assert (nodes.first, nodes.last) == ((expected[0], expected[-1]) if expected else (None, None))
        assert [node.linked_list for node in expected] == [nodes] * len(expected)


def test_removed_node_can_join_another_list() -> None:
    one, other, node = LinkedList(), LinkedList(), ListNode()
    one.append(node)
    one.remove(node)
    other.prepend(node)
    one.remove(node)
    assert (list(one), list(other)) == ([], [node])


def test_nodes_can_be_removed_during_iteration() -> None:
    nodes = LinkedList()
    for _ in range(3):
        nodes.append(ListNode())
    for node in nodes:
        nodes.remove(node)
    assert not nodes
