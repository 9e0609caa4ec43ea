"""Analysis of the lock wait graph."""

from collections.abc import Mapping, Sequence


def find_root_blockers(pid: int, waits_for: Mapping[int, Sequence[int]]) -> set[int]:
    """Return the processes that block ``pid``, directly or indirectly, and do not wait themselves."""
    seen = {pid}
    todo = [pid]
    roots = set()
    while todo:
        for blocker in waits_for.get(todo.pop(), ()):
            if blocker not in waits_for:
                roots.add(blocker)
            elif blocker not in seen:
                seen.add(blocker)
                todo.append(blocker)
    return roots
