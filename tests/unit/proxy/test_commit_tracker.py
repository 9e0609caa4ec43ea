"""The proxy's lookups of commit tokens, and its samples of the primary's WAL position, on a simulated clock."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.commit_token import TokenQuery, TokenResult, parse_token_queries, serialize_token_results
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.model.wal_sample import WalSample
from holdfast.proxy.endpoint import commit_tracker
from holdfast.proxy.endpoint.commit_tracker import CommitTracker
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.proxy.reads.wal_sources import AgentSampleError
from holdfast.proxy.routing.agent_requests import AgentResponse
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system.security.tokens import Tokens
from tests.support.simulated_time import in_simulated_time, running

N1 = ServerTarget("n1", "host", 5432, 2, True, "n1")
N2 = ServerTarget("n2", "host", 5433, 3, True, "n2")
COMMITTED, ABORTED, UNKNOWN = TransactionOutcome.COMMITTED, TransactionOutcome.ABORTED, TransactionOutcome.UNKNOWN
IN_PROGRESS = TransactionOutcome.IN_PROGRESS
HANGS = "hangs"


def now_ms() -> float:
    return round(1000 * asyncio.get_running_loop().time(), 3)


class Agents(Routing):
    """Routing whose agents follow a script, the last entry of which repeats. It also stands for a WAL source."""

    def __init__(self, *script: object) -> None:
        super().__init__("main")
        self.script = list(script)
        self.primary: ServerTarget | None = N1
        self.requests: list[tuple[float, str]] = []
        self.queries: list[tuple[TokenQuery, ...]] = []
        self.agents.request = self._request  # type: ignore[method-assign,assignment]
        self.agents.token.tokens = Tokens("reader")
        self.tracker = CommitTracker(self)
        self.tracker.apply_policy()

    def get_primary(self) -> ServerTarget | None:
        return self.primary

    def change_primary(self, delay_s: float, primary: ServerTarget | None) -> None:
        def change() -> None:
            self.primary = primary
            self.notify_changed()

        asyncio.get_running_loop().call_later(delay_s, change)

    async def resolve(self, text: str = "a", epoch: int = 1, timeout_ms: int = 100_000) -> TransactionOutcome:
        return await self.tracker.resolve_outcome(CommitToken(text, epoch, Lsn(5), 7), timeout_ms)

    async def play(self, url: str) -> object:
        self.requests.append((now_ms(), url))
        step = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if step is HANGS:
            await asyncio.Event().wait()
        if isinstance(step, Exception):
            raise step
        return step

    async def _request(self, url: str, path: str, body: bytes) -> object:
        self.queries.append(queries := parse_token_queries(body))
        step = await self.play(url)
        if not isinstance(step, TransactionOutcome):
            return step
        await asyncio.sleep(0.001 if step is UNKNOWN else 0)
        return AgentResponse(200, serialize_token_results(tuple(TokenResult(q.token, step, "", "") for q in queries)))


@pytest.mark.parametrize(
    ("is_wanted", "tokens", "is_enabled"), [(True, ["a"], True), (True, [], False), (False, ["a"], False)]
)
def test_tracking_needs_the_policy_and_a_token(is_wanted: bool, tokens: list[str], is_enabled: bool) -> None:
    agents = Agents()
    agents.policy, agents.agents.token.tokens = Policy(commit_tracking=is_wanted), Tokens(tokens)
    agents.tracker.apply_policy()
    assert agents.tracker.is_enabled is is_enabled


@in_simulated_time
async def test_final_outcomes_are_returned_and_counted() -> None:
    outcomes = [COMMITTED, ABORTED, UNKNOWN, COMMITTED, COMMITTED]
    agents = Agents(*outcomes)
    assert [await agents.resolve() for _ in outcomes] == outcomes
    assert agents.queries == [(TokenQuery("a", 1, Lsn(5), 7),)] * len(outcomes)
    counts = {"commits": 0, "resolved_committed": 3, "resolved_aborted": 1, "pending_lookups": 0}
    assert agents.tracker.status() == {"enabled": True, **counts}


@in_simulated_time
async def test_concurrent_lookups_share_requests_of_limited_size() -> None:
    agents = Agents(COMMITTED)
    assert set(await asyncio.gather(*(agents.resolve(str(n)) for n in range(1001)))) == {COMMITTED}
    assert list(map(len, agents.queries)) == [1000, 1]


@pytest.mark.parametrize(
    "failure", [IN_PROGRESS, AgentResponse(503, b""), AgentResponse(400, b""), AgentResponse(200, b"{"), OSError()]
)
@in_simulated_time
async def test_lookup_is_repeated_with_backoff_until_it_has_a_final_outcome(failure: object) -> None:
    agents = Agents(*[failure] * 7, ABORTED)
    assert await agents.resolve() is ABORTED
    assert [at_ms for at_ms, _ in agents.requests] == [0, 10, 30, 70, 150, 310, 510, 710]


@in_simulated_time
async def test_request_without_a_response_is_repeated_after_its_timeout() -> None:
    agents = Agents(HANGS, COMMITTED)
    assert (await agents.resolve(), now_ms()) == (COMMITTED, 30_010)


@in_simulated_time
async def test_outcome_is_unknown_at_the_timeout_and_a_late_result_is_ignored() -> None:
    agents = Agents(UNKNOWN, IN_PROGRESS)
    early, late = agents.resolve("a", timeout_ms=0), agents.resolve("b", timeout_ms=5000)
    assert (list(await asyncio.gather(early, late)), now_ms()) == ([UNKNOWN, UNKNOWN], 1)
    assert (await agents.resolve(timeout_ms=5000), now_ms()) == (UNKNOWN, 5001)
    await asyncio.sleep(1)
    assert agents.requests[-1][0] < 5001


@in_simulated_time
async def test_rejected_token_of_the_proxy_keeps_no_client_waiting() -> None:
    agents = Agents(AgentResponse(401, b""))
    assert (await agents.resolve(), now_ms()) == (UNKNOWN, 0)
    assert [finding.code for finding in agents.agents.token.findings] == ["agent_token_invalid"]


@pytest.mark.parametrize("has_interruption", [False, True])
@in_simulated_time
async def test_lookup_follows_a_change_of_primary_at_once(has_interruption: bool) -> None:
    agents = Agents(*[IN_PROGRESS] * 3, HANGS, IN_PROGRESS, COMMITTED)
    if has_interruption:
        agents.change_primary(1, None)
    agents.change_primary(2, N2)
    assert await agents.resolve() is COMMITTED
    assert agents.requests[3:5] == [(70, "n1"), (2000, "n2")]
    assert has_interruption or now_ms() == 2010


@pytest.mark.parametrize(("epoch", "outcome"), [(2, COMMITTED), (3, ABORTED)])
@in_simulated_time
async def test_commit_in_a_higher_epoch_of_a_deposed_region_is_aborted(epoch: int, outcome: TransactionOutcome) -> None:
    assert await Agents(COMMITTED).resolve(epoch=epoch) is outcome


class WalSource:
    """Replacement for `AgentWalSource`, whose script has the results of `connect` and the positions."""

    def __init__(self, agents: Agents, target: ServerTarget) -> None:
        self._agents, self._url = agents, target.api_url

    async def connect(self) -> object:
        return await self._agents.play(f"connect {self._url}")

    async def sample(self) -> WalSample:
        return WalSample(Lsn(0), Lsn(int(str(await self._agents.play(self._url)))))

    async def aclose(self) -> None:
        """Do nothing."""


@pytest.fixture(autouse=True)
def simulated_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_tracker, "AgentWalSource", WalSource)
    monkeypatch.setattr(commit_tracker, "time", SimpleNamespace(monotonic=lambda: now_ms() / 1000))


@in_simulated_time
async def test_position_is_sampled_every_three_seconds_while_there_are_sessions() -> None:
    agents, sessions = Agents(True, 100, 200), ["session"]
    async with running(agents.tracker.follow_wal(sessions)):
        await asyncio.sleep(7)
        sessions.clear()
        await asyncio.sleep(20)
    assert agents.requests == [(3000, "connect n1"), (3000, "n1"), (6000, "n1")]
    assert (agents.tracker.sampled_s, agents.tracker.issue_token("", N1.epoch, 7, 0)[2]) == (6, 200)


@pytest.mark.parametrize(("primary", "is_enabled"), [(None, True), (N1, False)])
@in_simulated_time
async def test_no_position_is_sampled_without_a_primary_or_tracking(
    primary: ServerTarget | None, is_enabled: bool
) -> None:
    agents = Agents()
    agents.primary, agents.tracker.is_enabled = primary, is_enabled
    async with running(agents.tracker.follow_wal(["session"])):
        await asyncio.sleep(10)
    assert (agents.requests, agents.tracker.sampled_s) == ([], math.inf)


@pytest.mark.parametrize(
    ("script", "reconnected_ms"), [([False], 6000), ([True, AgentSampleError()], 6000), ([True, HANGS], 36_000)]
)
@in_simulated_time
async def test_sampling_reconnects_after_a_failure(script: list[object], reconnected_ms: int) -> None:
    agents = Agents(*script, True, 100)
    async with running(agents.tracker.follow_wal(["session"])):
        await asyncio.sleep(40)
    assert agents.requests[len(script)] == (reconnected_ms, "connect n1")


@in_simulated_time
async def test_sampling_moves_to_a_new_primary() -> None:
    agents = Agents(True, 100, True, 50)
    agents.change_primary(4, N2)
    async with running(agents.tracker.follow_wal(["session"])):
        await asyncio.sleep(8)
    assert agents.requests[2:] == [(7000, "connect n2"), (7000, "n2")]
    assert agents.tracker.issue_token("", N2.epoch, 7, 0)[2] == 50
