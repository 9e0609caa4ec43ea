"""Three-way merge of a generated file with the operator's edits."""

from collections.abc import Iterator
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
    # Without its header, a setting that the operator has added would move to the preceding section.
    kept = {(header, header + 1, ()) for header in _find_edited_sections(lines, edits)}
    changes = dict.fromkeys(edits + [change for change in updates if change not in kept])
    merged: list[str] = []
    position = 0
    # The sort is stable, so a line that the operator has appended to a section precedes a new section.
    for start, end, replacement in sorted(changes, key=lambda change: change[:2]):
        if start < position:
            return None
        merged += [*lines[position:start], *replacement]
        position = end
    return "\n".join([*merged, *lines[position:], ""])


def _find_edited_sections(lines: list[str], edits: list[tuple[int, int, tuple[str, ...]]]) -> Iterator[int]:
    """Yield the index in ``lines`` of the header of each section in which ``edits`` write a setting."""
    headers = [index for index, line in enumerate(lines) if line.startswith("[")]
    for start, _, replacement in edits:
        first = next((line for line in map(str.strip, replacement) if line and not line.startswith("#")), None)
        if first is not None and not first.startswith("["):
            yield from [header for header in headers if header < start][-1:]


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
