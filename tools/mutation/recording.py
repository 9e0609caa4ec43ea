"""The recording: which lines of ``src/`` each test executes, in pytest's process and in its descendants."""

import difflib
import hashlib
import marshal
import math
import os
import pickle
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

import coverage
import pytest
from coverage.sysmon import compute_multiline_map

from tools.mutation.runs import ROOT, SOURCES, probe_directory, read_events, start_pytest

type Arc = tuple[int, int]

_NEAR_LINES = 2
"""The line before a change can be one that is never executed, such as ``else:``."""
_MODULES_PER_RUN = 150
_EXTENDED_MODULES_PER_RUN = 10
"""An interruption loses one run, and each run starts the shared cluster again."""


@dataclass
class RecordedTest:
    """A test that passed. ``lines`` maps a path in `SOURCES` to an integer with one bit for each executed line."""

    duration_s: float
    lines: dict[str, int]


@dataclass
class _Edit:
    """``numbers`` renumbers the unchanged lines. The bits mark the old lines near a change, and the new ones."""

    numbers: dict[int, int] = field(default_factory=dict)
    near_bits: int = 0
    new_bits: int = 0

    def renumber(self, bits: int) -> int:
        return sum(1 << new for old, new in self.numbers.items() if bits >> old & 1) if bits else 0


@dataclass
class Recording:
    """The tests of the full tier, or those that the extended tier adds, by ID, and the files to which they refer.

    ``sources`` has the text for which the line numbers are valid, ``modules`` the digest of each recorded test module,
    and ``arcs`` the jumps of all tests together.
    """

    tests: dict[str, RecordedTest] = field(default_factory=dict)
    sources: dict[str, str] = field(default_factory=dict)
    modules: dict[str, str] = field(default_factory=dict)
    arcs: dict[str, set[Arc]] = field(default_factory=dict)
    is_extended: bool = False
    failures: frozenset[str] = frozenset()
    """The IDs of the tests and modules that failed without a mutant."""

    @classmethod
    def load(cls, path: Path, *, is_extended: bool = False) -> Self:
        return pickle.loads(path.read_bytes()) if path.exists() else cls(is_extended=is_extended)

    @property
    def tier_options(self) -> list[str]:
        return ["--all"] if self.is_extended else []

    def _save(self, path: Path) -> None:
        staged = path.with_suffix(f".{os.getpid()}")
        staged.write_bytes(pickle.dumps(self))
        staged.replace(path)

    def update(self, modules: Sequence[str], worker_count: int, path: Path) -> None:
        """Adapt to the present sources, and record those of these test modules that are new or have changed.

        The progress is saved to ``path``. A test that fails is left out, and its module is recorded again next time.
        """
        self.follow_sources({file.relative_to(SOURCES).as_posix(): file.read_text() for file in SOURCES.rglob("*.py")})
        digests = {module: _compute_digest(module) for module in {*modules, *self.modules}}
        failed = {name.partition("::")[0] for name in self.failures}
        self._keep({module for module, digest in self.modules.items() if digests[module] == digest} - failed)
        self._save(path)
        stale = [module for module in modules if module not in self.modules]
        run_count = math.ceil(len(stale) / (_EXTENDED_MODULES_PER_RUN if self.is_extended else _MODULES_PER_RUN))
        for number in range(run_count):
            part = stale[number::run_count]  # mixed, because only one worker takes the tests of clusters
            print(f"Recording the coverage of {len(part)} test modules ({number + 1}/{run_count}).", file=sys.stderr)
            self._record(part, min(worker_count, len(part)))
            self.modules |= {module: digests[module] for module in part}
            self._save(path)
        self._keep(set(modules))  # the file keeps the others for a later selection

    def _keep(self, modules: Collection[str]) -> None:
        self.modules = {module: digest for module, digest in self.modules.items() if module in modules}
        self.tests = {name: test for name, test in self.tests.items() if name.partition("::")[0] in modules}
        self.failures = frozenset(name for name in self.failures if name.partition("::")[0] in modules)

    def follow_sources(self, sources: dict[str, str]) -> None:
        """Renumber the lines. A test that came near any change may execute all new lines, wherever they are."""
        edits = {
            path: _compare(self.sources.get(path, ""), source)
            for path, source in sources.items()
            if source != self.sources.get(path)
        }
        for test in self.tests.values():
            is_affected = any(test.lines.get(path, 0) & edit.near_bits for path, edit in edits.items())
            for path, edit in edits.items():
                bits = test.lines.pop(path, 0)
                if bits := edit.renumber(bits) | (edit.new_bits if is_affected else 0):
                    test.lines[path] = bits
        for path, edit in edits.items():
            numbers = edit.numbers | {-old: -new for old, new in edit.numbers.items()}  # the exits from functions
            arcs = self.arcs.get(path, ())
            self.arcs[path] = {(numbers[a], numbers[b]) for a, b in arcs if a in numbers and b in numbers}
        self.sources = sources

    def _record(self, modules: Sequence[str], worker_count: int) -> None:
        options = ["--tb=short", f"--numprocesses={worker_count}", "--no-loadscope-reorder", *self.tier_options]
        options.append("--max-worker-restart=0")  # after replacing a crashed worker, pytest-xdist can wait forever
        lines: dict[str, dict[str, int]] = defaultdict(dict)
        with probe_directory(worker_count, needs_disk=self.is_extended) as directory:
            paths = [str(SOURCES / path) for path in self.sources]
            (directory / "multiline").write_bytes(marshal.dumps({path: compute_multiline_map(path) for path in paths}))
            status = start_pytest(directory, [*options, *modules], is_silent=False).wait()
            if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED):
                raise SystemExit(f"could not record the coverage: pytest ended with status {status}; see its output")
            for tests, path, arcs in _read_arcs(directory):
                self.arcs.setdefault(path, set()).update(arcs)
                bits = sum(1 << line for line in {line for arc in arcs for line in arc if line > 0})
                for test in tests:
                    lines[test][path] = lines[test].get(path, 0) | bits
            events = read_events(directory)
        failed = {test for test, outcome, _ in events if outcome == "failed"}
        ended = {test for test, outcome, _ in events if outcome == "ended"}
        if crashed := {test for test, outcome, _ in events if outcome == "started"} - ended:
            raise SystemExit(f"could not record the coverage: pytest crashed in {min(crashed)}; see its output")
        self.failures |= failed
        for test, outcome, duration_s in events:
            if outcome == "passed" and test not in failed:
                self.tests[test] = RecordedTest(duration_s, lines[test])


def open_coverage(recordings: Sequence[Recording]) -> coverage.Coverage:
    """Return the arcs of all tests as a measurement of coverage.py, for its reports."""
    measurement = coverage.Coverage(data_file=None, branch=True, config_file=False)
    for recording in recordings:
        arcs = {str(SOURCES / path): recording.arcs.get(path, set()) for path in recording.sources}
        measurement.get_data().add_arcs(arcs)
    return measurement


def _compute_digest(module: str) -> str:
    path = ROOT / module
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else ""


def _compare(old: str, new: str) -> _Edit:
    edit = _Edit()
    matcher = difflib.SequenceMatcher(None, old.splitlines(), new.splitlines(), autojunk=False)
    for tag, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        new_lines = range(new_start + 1, new_end + 1)
        if tag == "equal":
            edit.numbers.update(zip(range(old_start + 1, old_end + 1), new_lines, strict=True))
        else:
            edit.near_bits |= sum(1 << line for line in range(max(old_start + 1 - _NEAR_LINES, 0), old_end + 2))
            edit.new_bits |= sum(1 << line for line in new_lines)
    return edit


def _read_arcs(directory: Path) -> Iterator[tuple[set[str], str, set[Arc]]]:
    """Yield the tests, the path in `SOURCES` and the arcs of each record. A killed process leaves a partial one."""
    for file in directory.glob("*.arcs"):
        with file.open("rb") as stream:
            while True:
                try:
                    tests, arcs_by_path = marshal.load(stream)
                except EOFError, ValueError:
                    break
                for path, arcs in arcs_by_path.items():
                    yield tests, path.removeprefix(f"{SOURCES}/"), arcs
