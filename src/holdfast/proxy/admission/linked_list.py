"""Intrusive doubly linked list with constant-time removal."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


class ListNode:
    """Base class of list members. A node can be in one list at a time."""

    __slots__ = ("linked_list", "next_node", "prev_node")

    def __init__(self) -> None:
        self.linked_list: LinkedList | None = None
        self.prev_node: Any = None
        self.next_node: Any = None


class LinkedList:
    """A list of `ListNode` objects. The current node may be removed during iteration."""

    __slots__ = ("first", "last", "length")

    def __init__(self) -> None:
        self.first: Any = None
        self.last: Any = None
        self.length = 0

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Any]:
        node = self.first
        while node is not None:
            next_node = node.next_node
            yield node
            node = next_node

    def append(self, node: ListNode) -> None:
        """Add a node that is not in any list at the end."""
        last = self.last
        node.linked_list = self
        node.prev_node = last
        if last is None:
            self.first = node
        else:
            last.next_node = node
        self.last = node
        self.length += 1

    def prepend(self, node: ListNode) -> None:
        """Add a node that is not in any list at the front."""
        first = self.first
        node.linked_list = self
        node.next_node = first
        if first is None:
            self.last = node
        else:
            first.prev_node = node
        self.first = node
        self.length += 1

    def remove(self, node: ListNode) -> None:
        """Remove the node if it is in this list."""
        if node.linked_list is not self:
            return
        prev_node = node.prev_node
        next_node = node.next_node
        if prev_node is None:
            self.first = next_node
        else:
            prev_node.next_node = next_node
        if next_node is None:
            self.last = prev_node
        else:
            next_node.prev_node = prev_node
        node.linked_list = node.prev_node = node.next_node = None
        self.length -= 1
