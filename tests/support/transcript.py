"""The commands of a page, and the comparison of the output that it shows with that of a run.

A ``text`` block is the output of the ``sh`` block before it, in which the word ``...`` stands for any text. Any other
block is a file, whose name is the last code span before it. Comments ``<!-- test: NOTE -->`` apply to the next block;
the note ``varies PATTERN`` adds a kind of value that differs between runs.
"""

import re
import shlex
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, replace

_BLOCK = re.compile(r"^ *```(?P<language>\w+)\n(?P<body>.*?)^ *```$", re.MULTILINE | re.DOTALL)
_OMISSION = re.compile(r"((?:^|\s+)\.\.\.(?:\s+|$))")
_VARIABLE_VALUES = (
    r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:\.\d+)?",
    r"\d{8}-\d{6}F",  # a backup's label
    r"\b[0-9A-F]+/[0-9A-F]{6,8}\b",  # an LSN
    r"\b\d[\d,.]*\s(?:ms|s|min)\b(?: \d+ s\b)?",
    r"\b\d[\d,.]*\s(?:[kKMG]i?)?B\b",
    r"(?<=transaction )\d+",
)


@dataclass(frozen=True)
class PageStep:
    """A block that the reader runs or saves."""

    section: str
    script: str
    notes: tuple[str, ...] = ()
    shown: str | None = None
    shown_span: tuple[int, int] = (0, 0)
    """The position of `shown` in the page."""

    def excerpt(self, output: str) -> str | None:
        """Return `output` with the page's omissions, or None if more than spacing and variable values differs."""
        assert self.shown is not None
        own = [note.removeprefix("varies ") for note in self.notes if note.startswith("varies ")]
        parts = _OMISSION.split(self.shown.rstrip())
        passages = [f"({_build_pattern(part, [*own, *_VARIABLE_VALUES])})" for part in parts[::2]]
        match = re.fullmatch(r"\s*?" + ".*?".join(passages) + r"\s*", output, re.DOTALL)
        if match is None:
            return None
        parts[::2] = match.groups()
        indentation = self.shown[: len(self.shown) - len(self.shown.lstrip())]
        return indentation + "".join(parts).lstrip()


def _build_pattern(passage: str, values: list[str]) -> str:
    if not passage.strip():
        return ""
    kinds = [*values, r"\s+"]
    tokens = re.finditer("|".join(f"({kind})" for kind in kinds) + "|.", passage.strip())
    parts = [f"(?:{kinds[token.lastindex - 1]})" if token.lastindex else re.escape(token[0]) for token in tokens]
    return rf"(?<!\w){''.join(parts)}(?!\w)"


def read_steps(page: str) -> list[PageStep]:
    steps: list[PageStep] = []
    position = 0
    for block in _BLOCK.finditer(page):
        prose = page[position : block.start()]
        position = block.end()
        indentation = block[0].index("`")
        body = re.sub(rf"(?m)^ {{{indentation}}}", "", block["body"])
        if block["language"] == "text":
            assert not prose.strip(), f"this output follows no command:\n{body}"
            steps[-1] = replace(steps[-1], shown=body, shown_span=block.span("body"))
            continue
        if block["language"] != "sh":
            name = re.findall(r"`([^`]+)`", prose)[-1]
            body = f"printf %s {shlex.quote(body)} >{name}\n"
        section = re.findall(r"(?m)^## (.*)", page[: block.start()])[-1]
        steps.append(PageStep(section, body, tuple(re.findall(r"<!-- test: (.*) -->", prose))))
    return steps


def insert_outputs(page: str, outputs: Mapping[PageStep, str]) -> str:
    """Return the page with the output of a run. Output that no longer matches is inserted without omissions."""
    for step in reversed(read_steps(page)):
        if step.shown is not None and step in outputs:
            start, end = step.shown_span
            text = re.sub(r"(?m) +$", "", step.excerpt(outputs[step]) or outputs[step]).strip("\n")
            indentation = page[end : page.index("`", end)]
            page = f"{page[:start]}{textwrap.indent(text, indentation)}\n{page[end:]}"
    return page
