"""Parsing of test runner reports, and comparison of two runs of a client suite."""

import json
import re
import tomllib
import xml.etree.ElementTree as ET
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import Path

DIFFERENCES = Path(__file__).with_name("differences.toml")


class CaseOutcome(StrEnum):
    """Outcome of one test."""

    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class CaseResult:
    """Result of one test; ``output`` is the runner's description of a failure."""

    outcome: CaseOutcome
    output: str = ""


SuiteResults = dict[str, CaseResult]
"""Results by test name."""


def parse_junit(reports: Iterable[Path], log: Path) -> SuiteResults:
    """Parse JUnit XML reports. Raises SystemExit with the tail of ``log`` if they contain no test."""
    results: SuiteResults = {}
    for report in reports:
        if not report.exists():
            continue
        for case in ET.parse(report).iter("testcase"):
            name = f"{case.get('classname')}::{case.get('name')}"
            failures = [element for element in case if element.tag in ("failure", "error")]
            if failures:
                messages = "\n".join(f"{element.get('message') or ''}\n{element.text or ''}" for element in failures)
                results[name] = CaseResult(CaseOutcome.FAILED, messages)
            elif name not in results:  # a teardown error adds a second entry for the same test
                results[name] = CaseResult(
                    CaseOutcome.SKIPPED if case.find("skipped") is not None else CaseOutcome.PASSED
                )
    return _require_results(results, log)


def parse_go_test(output: Path, log: Path) -> SuiteResults:
    """Parse the output of ``go test -json``."""
    results: SuiteResults = {}
    messages: dict[str, list[str]] = {}
    outcomes = {"pass": CaseOutcome.PASSED, "fail": CaseOutcome.FAILED, "skip": CaseOutcome.SKIPPED}
    for line in output.read_text(errors="replace").splitlines():
        event = json.loads(line) if line.startswith("{") else {}
        if not event.get("Test"):
            continue
        name = f"{event['Package']}::{event['Test']}"
        if event["Action"] == "output":
            messages.setdefault(name, []).append(event["Output"])
        elif event["Action"] in outcomes:
            results[name] = CaseResult(outcomes[event["Action"]], "".join(messages.pop(name, ())))
    # Tests that were still running when their package exited count as failed.
    results |= {
        name: CaseResult(CaseOutcome.FAILED, "".join(lines)) for name, lines in messages.items() if name not in results
    }
    return _require_results(results, log)


def parse_pg_regress(log: Path) -> SuiteResults:
    """Parse the output of pg_regress, which has the TAP format since PostgreSQL 16."""
    results: SuiteResults = {}
    for line in log.read_text(errors="replace").splitlines():
        found = re.match(r"(?P<status>ok|not ok) \d+ +[-+] (?P<name>\S+)", line)
        found = found or re.match(r"(?:test)? +(?P<name>\S+) +\.\.\. (?P<status>\w*)", line)
        if found:
            results[found["name"]] = CaseResult(CaseOutcome.PASSED if found["status"] == "ok" else CaseOutcome.FAILED)
    return _require_results(results, log)


def _require_results(results: SuiteResults, log: Path) -> SuiteResults:
    if not results:
        raise SystemExit(f"the suite ran no test; end of its log:\n{log.read_text(errors='replace')[-3000:]}")
    return results


@dataclass(slots=True)
class SuiteComparison:
    """Comparison of a suite's direct run with its run through the proxy."""

    passed: int = 0
    """Number of tests that passed through the proxy."""
    skipped: int = 0
    failed_directly: list[str] = field(default_factory=list)
    """Tests that also failed without the proxy."""
    known_failures: dict[str, list[str]] = field(default_factory=dict)
    """Expected failures, by reason."""
    failed: dict[str, str] = field(default_factory=dict)
    """Runner output of each test that failed only through the proxy, for no known reason."""


def compare(direct: SuiteResults, proxied: SuiteResults, known: Mapping[str, Iterable[str]]) -> SuiteComparison:
    """Classify each test. ``known`` maps each reason to glob patterns of the tests that fail behind a pooler."""
    comparison = SuiteComparison()
    for name in sorted(direct.keys() | proxied.keys()):
        before = direct.get(name)
        test = proxied.get(name)
        if test is None:
            test = CaseResult(CaseOutcome.FAILED, "the test did not run")
        if test.outcome is CaseOutcome.PASSED:
            comparison.passed += 1
        elif test.outcome is CaseOutcome.SKIPPED:
            comparison.skipped += 1
        elif before is None or before.outcome is CaseOutcome.FAILED:
            comparison.failed_directly.append(name)
        elif reason := next(
            (known_reason for known_reason, names in known.items() if any(fnmatchcase(name, n) for n in names)), None
        ):
            comparison.known_failures.setdefault(reason, []).append(name)
        else:
            comparison.failed[name] = test.output
    return comparison


def load_known_differences(suite: str, pooling: str) -> tuple[dict[str, str], dict[str, list[str]]]:
    """Return the description of each reason in this pool mode, and the suite's test name patterns by reason."""
    known = tomllib.loads(DIFFERENCES.read_text())
    applicable = known["reasons"].get(pooling, {}) | known["reasons"]["any"]
    return applicable, {reason: names for reason, names in known.get(suite, {}).items() if reason in applicable}
