"""Three-way merge of a generated file with the operator's edits."""

from difflib import SequenceMatcher


def merge_lines(base: str, edited: str, generated: str) -> str | None:
    """Return ``base`` with the changes of both other texts, or None if they change a line in different ways.

    A line that ``edited`` lacks stays absent. It can be a setting that the host's release does not know.
    """
    if base == generated or edited == generated:
        return edited
    lines = base.splitlines()
    edits = _list_changes(lines, edited.splitlines())
    deleted = {(start, end) for start, end, replacement in edits if not replacement}
    updates = [change for change in _list_changes(lines, generated.splitlines()) if change[:2] not in deleted]
    changes = dict.fromkeys(edits + updates)
    merged: list[str] = []
    position = 0
    # The sort is stable, so a line that the operator has appended to a section precedes a new section.
    for start, end, replacement in sorted(changes, key=lambda change: change[:2]):
        if start < position:
            return None
        merged += [*lines[position:start], *replacement]
        position = end
    return "\n".join([*merged, *lines[position:], ""])


def _list_changes(old: list[str], new: list[str]) -> list[tuple[int, int, tuple[str, ...]]]:
    """Return ranges of ``old`` with their replacements, line by line where the lines correspond."""
    changes: list[tuple[int, int, tuple[str, ...]]] = []
    for tag, start, end, first, last in SequenceMatcher(None, old, new, autojunk=False).get_opcodes():
        replacement = tuple(new[first:last])
        if tag != "equal" and len(replacement) in (0, end - start):
            changes += [(start + i, start + i + 1, replacement[i : i + 1]) for i in range(end - start)]
        elif tag != "equal":
            changes.append((start, end, replacement))
    return changes
