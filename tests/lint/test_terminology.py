"""Terminology lint: retired words must not occur in file names, code, messages or documentation.

The accepted terms are in docs/concepts/glossary.md. Run ``python -m tests.lint.test_terminology PATH...`` to check
part of the tree.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.support.project_files import ROOT, project_files, relative

RETIRED = {
    r"(some|no|any|every)body|whoever|whomever|he|his|him|himself|people|person": "name the actor",
    r"anew|afresh": "again, recreate",
    r"mend(s|ed|ing)?": "repair",
    r"st(ands?|ood|anding) still": "stall",
    r"in vain": "time out, fail",
    r"at a glance": "say how",
    r"time-outs?": "timeout",
    r"processors?": "CPU",
    r"the register": "cluster state",
    r"(the|a|lost) store": "DCS, etcd",
    r"journal(s|led|ed)?": "event log",
    r"recruit\w*": "election, participant",
    r"pledge\w*": "lease grant",
    r"handovers?|hand(s|ed|ing)? over": "switchover, transfer",
    r"(the|a) fork|fork lsn": "divergence point",
    r"(end|file)s? of (the )?log|divergent logs?": "WAL",
    r"commits (are|were) local|local commits": "asynchronous replication",
    r"verdicts?": "health status, result",
    r"vitals|pulse": "node health",
    r"dut(y|ies)": "goal state",
    r"impasse|obstacles?": "failover blocker",
    r"condemn\w*": "needs reinitialization",
    r"deeds?": "audit event",
    r"askers?": "requester",
    r"wish(es|ed)?": "setting, request",
    r"last words": "log tail",
    r"lanes?": "endpoint",
    r"(fast|full) way": "fast path, general path",
    r"fates?|owed|owes?": "message action, pending response",
    r"obedience|footing|vanguard|testimony|custody|succession": "see the glossary",
    r"commit guard|guarded commits?": "commit tracking",
    r"gates?|doors?": "concurrency limiter",
    r"turn(s|ed|ing)? away": "reject",
    r"let(s|ting)? in": "admit, accept",
    r"on trial": "on probation",
    r"strain": "saturation",
    r"stor(y|ies)": "history",
    r"crowds?": "client group",
    r"strangers?": "unauthenticated peer, unexpected row",
    r"house|rooms?": "package, free space, capacity",
    r"retrospectives?": "incident report",
}
_PATTERN = re.compile("|".join(rf"\b(?P<w{i}>{words})\b" for i, words in enumerate(RETIRED)), re.IGNORECASE)
_PREFILTER = re.compile(rf"\b(?:{'|'.join(RETIRED)})\b")
"""Matches the lower-case form of the same lines as `_PATTERN`, several times faster."""
_FIXED_NAMES = re.compile(
    r"""structlog\.processors|\bprocessors=|(["'`])(nobody|fork_lsn)\1|\}journal|var/log/journal|--link-journal"""
    r"""|PRAGMA journal_mode|"handover":null|"parity",|BatchSpanProcessor|add_span_processor|(?i:waiting.?room)"""
    r"""|/createRoom|/rooms/|"room_id"|m\.room\.message"""
)
"""Names that cannot change: library APIs, the Matrix API, an OS user, names in stored data, a former command under
test, and the standard term for a queue of visitors."""
_WORD_BOUNDARY = re.compile(r"_|(?<=[a-z])(?=[A-Z][a-z])")
_QUESTION = re.compile(r"(What|Who|Whose|Whom|Whether|Which|How|Where|When|Why)\b")
_GENERATED = re.compile(r"\.(png|lock)$|\.min\.|LICENSE|^released_formats")


def find_retired_words(text: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and a message for each retired word, also inside identifiers."""
    advice = list(RETIRED.values())
    for number, line in enumerate(text.splitlines(), 1):
        words = _WORD_BOUNDARY.sub(" ", _FIXED_NAMES.sub("", line))
        for match in _PATTERN.finditer(words) if _PREFILTER.search(words.lower()) else ():
            yield number, f"{match[0]!r}: {advice[int(str(match.lastgroup)[1:])]}"


def find_question_docstrings(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and a message for each docstring that begins like a question."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Expr(value=ast.Constant(value=str(text))) if _QUESTION.match(text):
                yield node.lineno, "begin the docstring with an imperative verb or a noun phrase"


def check(paths: Iterable[Path]) -> list[str]:
    findings = []
    for path in paths:
        if path == Path(__file__).resolve() or _GENERATED.search(path.name):
            continue
        text = path.read_text()
        found = [*find_retired_words(relative(path)), *find_retired_words(text)]
        if path.suffix == ".py" and _QUESTION.search(text):  # parsing is slow
            found += find_question_docstrings(text)
        findings += [f"{relative(path)}:{line}: {message}" for line, message in found]
    return findings


def test_project_uses_no_retired_terms() -> None:
    findings = check(project_files())
    assert not findings, "\n".join(findings)


@pytest.mark.parametrize("text", ["Nobody waits", "class ReadLane:", "def note_in_journal():", "the fast way"])
def test_retired_word_is_found_in_prose_and_identifiers(text: str) -> None:
    assert list(find_retired_words(text))


def test_docstring_that_begins_like_a_question_is_found() -> None:
    assert list(find_question_docstrings('def f():\n    """Whether it may now."""'))


if __name__ == "__main__":
    roots = [(ROOT / name).resolve() for name in sys.argv[1:]]
    print("\n".join(check(path for path in project_files() if any(map(path.is_relative_to, roots)))))
