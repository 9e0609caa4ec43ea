"""The trial of one mutant: run the tests that execute its line, the most specific first, until one fails."""

import contextlib
import hashlib
import json
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

from tests.support.tiers import QUICK_LIST, is_quick
from tools.mutation.mutants import Mutant, list_statement_lines
from tools.mutation.recording import RecordedTest, Recording
from tools.mutation.runs import ROOT, probe_directory, read_events, start_pytest

_START_S = 2.0
"""Approximate cost of starting pytest."""
_SERVERS_S = {"/e2e/": 20.0, "/extended/": 20.0, "/integration/": 3.0}
"""Approximate cost of the fixtures of one module."""
_MODULE_SHARE = 0.2
_ATTEMPTS_MAX = 3
_SLOWDOWN_MAX = 4
_TIMEOUT_MIN_S = 15.0
_FIXTURE_TIMEOUT_S = 60.0


class Outcome(StrEnum):
    """What the tests made of a mutant."""

    QUICK = "found by the quick tier"
    FULL = "found by the full tier"
    EXTENDED = "found by the extended tier"
    NOT_ASSERTED = "not asserted"
    NOT_EXECUTED = "not executed"


@dataclass(frozen=True)
class Verdict:
    """``test`` found the mutant. ``untried_count`` tests execute its line, but did not fit into the time budget."""

    outcome: Outcome
    test: str = ""
    untried_count: int = 0


class Trials:
    """Tries mutants against a recording, for about ``budget_s`` seconds in each tier. Threads can share it."""

    def __init__(self, recording: Recording, budget_s: float, state_dir: Path) -> None:
        self._recording = recording
        self._budget_s = budget_s
        self._passes_alone: dict[str, bool] = {}
        self._is_stopped = False
        shared = [QUICK_LIST, *(ROOT / "tests/support").rglob("*.py"), *(ROOT / "tests").rglob("conftest.py")]
        inputs = [
            recording.sources,
            recording.modules,
            sorted(recording.tests),
            [p.read_text() for p in sorted(shared)],
        ]
        version = json.dumps(inputs, sort_keys=True)
        self._directory = state_dir / hashlib.sha256(version.encode()).hexdigest()[:16]
        self._directory.mkdir(exist_ok=True)

    def stop(self) -> None:
        """Make the calls of `judge` in other threads end their processes and raise `InterruptedError`."""
        self._is_stopped = True

    def judge(self, mutant: Mutant) -> Verdict:
        """Return the verdict, which is kept until the sources or the tests change, or the budget is raised."""
        path = self._directory / hashlib.sha256(f"{mutant.path} {mutant.source}".encode()).hexdigest()[:16]
        fields = json.loads(path.read_text()) if path.exists() else {}
        if not fields or (fields["untried_count"] and fields["budget_s"] < self._budget_s):
            fields = asdict(self._try(mutant)) | {"budget_s": self._budget_s}
            staged = path.with_suffix(f".{threading.get_native_id()}")
            staged.write_text(json.dumps(fields))
            staged.replace(path)
        return Verdict(Outcome(fields["outcome"]), fields["test"], fields["untried_count"])

    def _try(self, mutant: Mutant) -> Verdict:
        lines = list_statement_lines(self._recording.sources[mutant.path], mutant.line)
        bits = sum(1 << line for line in lines)
        tests = {name: test for name, test in self._recording.tests.items() if test.lines.get(mutant.path, 0) & bits}
        if not tests:
            return Verdict(Outcome.NOT_EXECUTED)
        untried_count = len(tests)
        for outcome in (Outcome.QUICK, Outcome.FULL, Outcome.EXTENDED):
            tier = {name: test for name, test in tests.items() if self._find_tier(name) is outcome}
            deadline = time.monotonic() + self._budget_s
            for names in plan(mutant.path, tier, self._budget_s):
                if time.monotonic() > deadline:
                    break
                if test := self._find_failure(mutant, names):
                    return Verdict(outcome, test)
                untried_count -= len(names)
        return Verdict(Outcome.NOT_ASSERTED, untried_count=untried_count)

    def _find_tier(self, test: str) -> Outcome:
        if self._recording.is_extended:
            return Outcome.EXTENDED
        return Outcome.QUICK if is_quick(test) else Outcome.FULL

    def _find_failure(self, mutant: Mutant, names: list[str]) -> str:
        """Return a test that fails with the mutant and passes without it, or "".

        It must also fail alone, because a busy machine or an earlier test can make it fail.
        """
        for _ in range(_ATTEMPTS_MAX):
            test = self._run(mutant, names) if names else ""
            if not test:
                break
            if not self._passes_alone.get(test):
                self._passes_alone[test] = not self._run(None, [test])
            if self._passes_alone[test] and self._run(mutant, [test]):
                return test
            names = [name for name in names if name != test]
        return ""

    def _run(self, mutant: Mutant | None, names: list[str]) -> str:
        """Run tests of one module. Return the first that failed, hung, crashed or could not be imported, or ""."""
        timeouts_s = {name: _TIMEOUT_MIN_S + _SLOWDOWN_MAX * self._recording.tests[name].duration_s for name in names}
        silence_max_s = _FIXTURE_TIMEOUT_S + _SLOWDOWN_MAX * _estimate_servers_s(names[0]) + max(timeouts_s.values())
        with probe_directory(1, needs_disk=self._recording.is_extended) as directory:
            (directory / "selection.json").write_text(json.dumps(timeouts_s))
            if mutant is not None:
                module = f"holdfast/{mutant.path}".removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                (directory / "mutant.json").write_text(json.dumps({"module": module, "source": mutant.source}))
            arguments = ["--exitfirst", "--tb=no", *self._recording.tier_options, names[0].partition("::")[0]]
            process = start_pytest(directory, arguments, is_silent=True)
            events: list[tuple[str, str, float]] = []
            deadline = time.monotonic() + silence_max_s
            while process.returncode is None and time.monotonic() < deadline and not self._is_stopped:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(1)
                if len(latest := read_events(directory)) > len(events):
                    events = latest
                    deadline = time.monotonic() + silence_max_s
            process.kill()
            status = process.wait()
        if self._is_stopped:
            raise InterruptedError
        if status == 0:
            return ""
        return events[-1][0] if events else names[0]


def judge_in_turn(mutant: Mutant, trials: Sequence[Trials]) -> Verdict:
    """Return the first verdict that has a failed test, or else the one that sums up all of them."""
    verdicts = []
    for trial in trials:
        verdicts.append(trial.judge(mutant))
        if verdicts[-1].test:
            return verdicts[-1]
    if all(verdict.outcome is Outcome.NOT_EXECUTED for verdict in verdicts):
        return Verdict(Outcome.NOT_EXECUTED)
    return Verdict(Outcome.NOT_ASSERTED, untried_count=sum(verdict.untried_count for verdict in verdicts))


def plan(path: str, tests: Mapping[str, RecordedTest], budget_s: float) -> list[list[str]]:
    """Return the IDs of the tests to run for a mutant of ``path``, as one list for each module.

    A test comes early if it is fast and much of what it executes is in that file. The first is run whatever it costs.
    A module gets only a part of the budget at first, because its tests tend to assert the same things.
    """

    def rate(name: str) -> float:
        test = tests[name]
        share = test.lines[path].bit_count() / sum(bits.bit_count() for bits in test.lines.values())
        return share / (_START_S + _estimate_servers_s(name) + test.duration_s)

    modules: dict[str, list[str]] = defaultdict(list)
    spent_s: dict[str, float] = defaultdict(float)
    waiting = dict.fromkeys(sorted(tests, key=rate, reverse=True))
    for module_budget_s in (budget_s * _MODULE_SHARE, budget_s):
        for name in list(waiting):
            module = name.partition("::")[0]
            cost_s = tests[name].duration_s + (0 if module in modules else _START_S + _estimate_servers_s(name))
            if spent_s[module] < module_budget_s and (sum(spent_s.values()) + cost_s <= budget_s or not modules):
                modules[module].append(name)
                spent_s[module] += cost_s
                del waiting[name]
    return list(modules.values())


def _estimate_servers_s(test: str) -> float:
    return next((cost_s for directory, cost_s in _SERVERS_S.items() if directory in test), 0.0)
