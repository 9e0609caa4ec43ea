"""``holdfast incident outcome``: the query that it sends to the primary's agent, and its output."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner, Result

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.cli import outcome
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.outcome import OutcomeResult, TransactionOutcome
from tests.support.ha.builders import N2, make_state

LOST = OutcomeResult(8123, 3, TransactionOutcome.LOST, "lost.listed", "the reason", False, ("first", "second"))


@pytest.fixture(autouse=True)
def cluster(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    client: SimpleNamespace = SimpleNamespace(
        fetch_outcome=AsyncMock(return_value=LOST),
        read_cluster_state=AsyncMock(return_value=make_state()),
        agent_client=lambda node: {"n1": client}[node],
        timeouts=SimpleNamespace(local_outcome_timeout_ms=1000),
    )
    monkeypatch.setattr(outcome, "run_with_cluster", lambda work: asyncio.run(work(client)))
    return client


def run(arguments: str) -> Result:
    return CliRunner().invoke(outcome.outcome, arguments)


@pytest.mark.parametrize(
    ("arguments", "query"),
    [
        ("8123", {"xid": "8123"}),
        ("8123 --epoch 3", {"xid": "8123", "epoch": "3"}),
        ("8123 --token", {"token": "8123"}),
        ("8123a --epoch 3", {"token": "8123a", "epoch": "3"}),
        ("order --lsn 0/5F", {"token": "order", "lsn": "0/5F"}),
    ],
)
def test_argument_is_an_xid_only_if_it_is_a_number(
    cluster: SimpleNamespace, arguments: str, query: dict[str, str]
) -> None:
    assert OutcomeResult.from_json(run(f"{arguments} --json").stdout_bytes) == LOST
    cluster.fetch_outcome.assert_awaited_once_with(query, 1000)


@pytest.mark.parametrize("arguments", ["0x1F", "8123 --lsn 0/5F", "8123 --epoch 0", "order --lsn here", "ü"])
def test_invalid_argument_is_rejected_without_a_request(cluster: SimpleNamespace, arguments: str) -> None:
    result = run(arguments)
    assert result.exit_code == 2 or isinstance(result.exception, ConfigurationError)
    cluster.fetch_outcome.assert_not_awaited()


@pytest.mark.parametrize("result", TransactionOutcome)
def test_exit_status_is_1_only_for_an_unknown_outcome(cluster: SimpleNamespace, result: TransactionOutcome) -> None:
    cluster.fetch_outcome.return_value = replace(LOST, outcome=result)
    assert run("8123").exit_code == (result is TransactionOutcome.UNKNOWN)


@pytest.mark.parametrize(
    ("answer", "subject", "facts"),
    [
        (LOST, "transaction 8123 of epoch 3", ["are not in", "lost.listed: the reason", "first", "second"]),
        (replace(LOST, token="a", is_present=True), "token a, transaction 8123 of epoch 3", ["are in", "", "", ""]),
        (
            replace(LOST, xid=None, epoch=None, token="a", is_present=None, evidence=(), candidate_epochs=(2, 3)),
            "token a",
            ["unknown", "lost.listed", "--epoch 2", "--epoch 3"],
        ),
    ],
)
def test_text_has_a_line_for_each_fact(
    cluster: SimpleNamespace, answer: OutcomeResult, subject: str, facts: list[str]
) -> None:
    cluster.fetch_outcome.return_value = answer
    heading, *lines = run("8123").stdout.splitlines()
    assert heading == f"{subject}: lost"
    assert all(fact in line for fact, line in zip(facts, lines, strict=True)), lines


@pytest.mark.parametrize(
    ("state", "fact"),
    [(None, "no primary"), (make_state(2, EpochPhase.PROMOTING, N2), "no primary"), (make_state(), "n1")],
)
def test_lookup_without_a_responding_primary_fails(cluster: SimpleNamespace, state: object, fact: str) -> None:
    cluster.read_cluster_state.return_value = state
    cluster.fetch_outcome.side_effect = AgentUnavailableError
    error = run("8123").exception
    assert type(error) is HoldfastError
    assert fact in str(error)
