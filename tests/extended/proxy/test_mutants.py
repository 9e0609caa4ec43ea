"""Mutation tests of the proxy: each fault, inserted into a copy of the sources, fails a named test."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.project_files import ROOT
from tests.support.proxy.generated.runner import run_generator


class Mutant(NamedTuple):
    module: str
    original: str
    replacement: str
    detector: str
    """A pattern for the generator's message, or the test that must fail."""


_OWN_QUERIES = "tests/integration/proxy/test_own_queries.py::"
_INTERRUPTED_COMMITS = "tests/integration/postgres/test_interrupted_commits.py::"

FOUND_BY_GENERATOR = {
    "lost-work-is-survivable": Mutant(
        "proxy/session/fatal_errors.py",
        "is_survivable = has_survivable_errors(exchange, links)",
        "is_survivable = True",
        "error is not fatal",
    ),
    "rejection-is-survivable": Mutant(
        "proxy/session/session.py",
        "DEADLOCK_ERROR or has_survivable_errors(self.exchange, self.links)",
        "DEADLOCK_ERROR or True",
        "error is not fatal",
    ),
    "rejected-begin-leaves-no-block": Mutant(
        "proxy/protocol/rejected_batch.py",
        "control is TransactionControl.BEGIN",
        "False",
        "wrong transaction status|not atomic|committed without a request",
    ),
    "retried-read-may-write": Mutant(
        "proxy/protocol/resend_rules.py",
        "Fact.ACCIDENTAL, Action.RESEND_READ_ONLY)",
        "Fact.ACCIDENTAL, Action.RESEND)",
        "committed twice|false outcome",
    ),
    "replay-without-proof-of-abort": Mutant(
        "proxy/protocol/resend_rules.py",
        " | Fact.NOT_COMMITTED",
        "",
        "committed twice|false outcome",
    ),
    "answered-read-is-resent": Mutant(
        "proxy/session/exchange.py",
        "self.attempt.record_response(output)",
        "pass",
        "malformed response",
    ),
    "standby-may-lack-own-writes": Mutant(
        "proxy/session/read_routing.py",
        "self._written_position = position",
        "pass",
        "stale read",
    ),
    "loss-keeps-admission-permit": Mutant(
        "proxy/session/permits.py",
        "endpoint.admission.release_lost(self.admission)",
        "pass",
        "leak: admission permits",
    ),
    "throttle-permit-is-kept": Mutant(
        "proxy/session/throttling.py",
        "self._links.endpoint.throttle.release(self.throttle_permit)",
        "pass",
        "leak: throttle permits|no response",
    ),
    "parked-connection-stays-open": Mutant(
        "proxy/session/server_links.py",
        "parked.close()",
        "pass",
        "leak: a connection outside the pools",
    ),
}

FOUND_BY_TEST = {
    "only-standard-syntax": Mutant(
        "core/sql/script.py",
        "in list_syntaxes(self.sql)",
        "in [STANDARD]",
        "tests/integration/proxy/test_sql_syntax.py::test_commit_inside_a_lost_query_is_neither_denied_nor_repeated",
    ),
    "comment-hides-setting": Mutant(
        "core/sql/commit_settings.py",
        'parts.append(b" ")',
        "parts.append(sql[span.start : span.end])",
        "tests/unit/core/sql/test_commit_settings.py",
    ),
    "state-check-needs-set-config": Mutant(
        "proxy/protocol/inspection.py",
        "SET LOCAL {name.decode()} = '{value}'",
        "SELECT WHERE pg_catalog.set_config('{name.decode()}', '{value}', true) IS NULL",
        _OWN_QUERIES + "test_connections_are_shared_despite_revoked_privileges",
    ),
    "check-reads-whole-catalog": Mutant(
        "proxy/pool/catalog.py",
        "OID_MAX if self._is_loading else self._newest_oid",
        "LAST_BUILTIN_OID",
        _OWN_QUERIES + "test_catalog_rows_read_for_a_migration_do_not_grow_with_the_schema",
    ),
    "token-is-visible-to-triggers": Mutant(
        "proxy/protocol/commit_tracking.py",
        'm.message(m.CLOSE, b"P" + _TOKEN_STATEMENT',
        'm.message(m.CLOSE, b"Pother"',
        "tests/integration/proxy/test_commit_tracking.py::test_server_sees_the_same_statement_as_without_tracking",
    ),
    "lastval-of-another-client": Mutant(
        "proxy/session/sequences.py",
        "return _choose_in_transaction(exchange, links, sql)",
        'return b""',
        _OWN_QUERIES + "test_transaction_reads_only_its_own_sequence_values",
    ),
    "blocked-commit-ignores-cancel": Mutant(
        "proxy/cancellation.py",
        "needs_samples and not await self._wait_until_safe()",
        "needs_samples",
        _INTERRUPTED_COMMITS + "test_cancel_aborts_a_commit_that_waits_for_a_lock_or_runs_a_trigger",
    ),
    "cancel-interrupts-replication": Mutant(
        "proxy/cancellation.py",
        "needs_samples and not await self._wait_until_safe()",
        "False",
        _INTERRUPTED_COMMITS + "test_cancel_does_not_interrupt_the_wait_for_standbys",
    ),
    "process-id-is-invented": Mutant(
        "proxy/client.py",
        "if server is not None and session.pool is None:",
        "if False:",
        "tests/integration/proxy/test_cancel_keys.py::test_login_reports_the_backend_that_the_session_keeps",
    ),
}


def copy_with_fault(mutant: Mutant, root: Path) -> None:
    for directory in ("src", "tests/support", "tools"):
        shutil.copytree(ROOT / directory, root / directory, ignore=shutil.ignore_patterns("*.so"))
    (root / "tests/__init__.py").touch()
    path = root / "src/holdfast" / mutant.module
    source = path.read_text()
    assert source.count(mutant.original) == 1, f"{mutant.module} has changed: adapt the mutant"
    path.write_text(source.replace(mutant.original, mutant.replacement))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", FOUND_BY_GENERATOR)
def test_fault_fails_the_generated_sessions(name: str, tmp_path: Path) -> None:
    mutant = FOUND_BY_GENERATOR[name]
    copy_with_fault(mutant, tmp_path)
    result = run_generator("--sessions=25000", f"--find={mutant.detector}", root=tmp_path)
    failure = re.search(rf"^seed (\d+): ({mutant.detector}).*", result.stdout, re.MULTILINE)
    assert failure is not None, result.stdout + result.stderr
    print(failure[0])
    assert run_generator(f"--seed={failure[1]}").returncode == 0, "the seed also fails without the fault"


@pytest.mark.live
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FOUND_BY_TEST)
def test_fault_fails_its_test(name: str, tmp_path: Path) -> None:
    mutant = FOUND_BY_TEST[name]
    copy_with_fault(mutant, tmp_path)
    paths = " ".join(map(str, (tmp_path / "src", ROOT / "client/src", ROOT)))
    options = ("-xq", "-n0", "--tb=line", "--show-capture=no", "-p", "no:cacheprovider", "-o", f"pythonpath={paths}")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", *options, mutant.detector]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)
    assert f"FAILED {mutant.detector}" in result.stdout
