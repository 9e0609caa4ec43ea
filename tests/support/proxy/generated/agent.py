"""The answers of the primary's agent, in place of the proxy's HTTP sessions."""

import json

from holdfast.core.model.commit_token import TokenQuery, TokenResult, parse_token_queries, serialize_token_results
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport
from holdfast.proxy.routing.agent_requests import AgentResponse
from tests.support.proxy.generated.backend import Wait
from tests.support.proxy.generated.ledger import to_lsn
from tests.support.proxy.generated.servers import Servers

_WAIT_NAMES = {Wait.LOCK: "blocked", Wait.COMMIT: "blocked", Wait.REPLICATION: "replication"}
_SUFFERING_PROXY = ThrottleReport("other", protected_weight=100, protected_per_s=1, service_ratio=0.1)
"""A report that makes the proxy return running reads to the queue."""


class Agent:
    def __init__(self, servers: Servers) -> None:
        self.write_restriction: WriteRestriction | None = None
        self._servers = servers
        self._network = servers.network

    async def send(self, url: str, path: str, data: bytes | None, headers: object) -> AgentResponse:
        await self._network.sleep(self._network.random.choice((1, 1, 10)))
        primary = self._servers.primary
        if not primary.is_up or f"//{primary.name}" not in url:
            raise ConnectionRefusedError("connection refused")
        body = self._answer(path.removeprefix("/"), data or b"")
        self._network.log("agent", body.decode())
        await self._network.sleep(self._network.random.choice((1, 1, 10)))
        return AgentResponse(200, body)

    async def sample_activity(self) -> ServerActivity:
        load = self._network.random.choice((0.2, 3, 3))
        processes = self._servers.processes.values()
        loads = {process.process_id: load for process in processes if process.wait is Wait.SLOW_STATEMENT}
        return ServerActivity(1, loads, (_SUFFERING_PROXY,), self.write_restriction)

    def _answer(self, path: str, data: bytes) -> bytes:
        servers = self._servers
        ledger = servers.ledger
        if path == "outcomes":
            results = (TokenResult(query.token, self._look_up(query), "", "") for query in parse_token_queries(data))
            return serialize_token_results(tuple(results))
        if path.startswith("catalog-version"):
            random = self._network.random
            version = {"checksum": random.choice(("1", "1", "1", "2", "")), "has_stateful_code": random.random() < 0.5}
            return json.dumps(version).encode()
        if path == "backend-waits":
            waits = {pid: _WAIT_NAMES[each.wait] for pid, each in servers.processes.items() if each.wait in _WAIT_NAMES}
            return json.dumps({"waits": waits}).encode()
        assert path == "replication", path
        interrupted = (pid for pid, position in servers.interrupted_commits.items() if position > ledger.replicated)
        progress = ReplicationProgress(
            epoch=servers.epoch,
            flush_lsn=to_lsn(len(ledger.commits)),
            quorum_lsn=to_lsn(ledger.replicated),
            interrupted_pids=frozenset(interrupted),
        )
        return progress.model_dump_json().encode()

    def _look_up(self, query: TokenQuery) -> TransactionOutcome:
        ledger = self._servers.ledger
        if self._network.random.random() < 0.05:
            return TransactionOutcome.UNKNOWN
        for position, commit in enumerate(ledger.commits, 1):
            if f'"{query.token}"'.encode() in commit.token and to_lsn(position) > query.after_lsn:
                return TransactionOutcome.COMMITTED if position <= ledger.replicated else TransactionOutcome.IN_PROGRESS
        return TransactionOutcome.IN_PROGRESS if query.pid in self._servers.processes else TransactionOutcome.ABORTED
