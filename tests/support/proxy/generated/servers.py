"""Simulated servers: their backends, replication, and answers to the proxy's own queries."""

import re
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from holdfast.core.pgwire import messages as m
from tests.support.proxy.generated.backend import Backend, Row, SqlError, Steps, Wait, build_report, split_messages
from tests.support.proxy.generated.ledger import Ledger, to_lsn
from tests.support.proxy.generated.network import Link, Network
from tests.support.proxy.generated.statements import (
    BEGIN_READ_ONLY,
    HIDDEN_WRITE,
    NUMBERS_PER_CLIENT,
    SET_LOCAL,
    Action,
    Template,
)

_DURATIONS_MS = {
    Wait.STATEMENT: (*[0] * 24, 1, 2, 3, 5, 10, 70),
    Wait.SLOW_STATEMENT: (100, 200, 400),
    Wait.LOCK: (5, 20, 50, 1500),
    Wait.COMMIT: (*[0] * 12, 1, 5, 80),
    Wait.REPLICATION: (*[1] * 8, 2, 3, 5, 10, 80),
}
_WAIT_EVENTS: dict[Wait | None, Row] = {
    Wait.LOCK: (b"Lock", b"tuple"),
    Wait.COMMIT: (b"Lock", b"transactionid"),
    Wait.REPLICATION: (b"IPC", b"SyncRep"),
}
_CANCEL_CODE = m.cancel_request(0, b"")[4:8]


@dataclass
class Node:
    name: str
    lag_ms: int
    is_up: bool = True
    replayed: int = 0


class Servers:
    """A primary with two standbys, one of which must confirm each commit."""

    def __init__(self, network: Network, on_step: Callable[[Process], None]) -> None:
        """``on_step`` is called wherever a fault may hit a backend."""
        self.network = network
        self.on_step = on_step
        self.ledger = Ledger()
        self.nodes = {
            name: Node(name, network.random.choice((0, 3, 3, 10, 10, 30, 30, 300))) for name in ("n1", "n2", "n3")
        }
        self.primary = self.nodes["n1"]
        self.epoch = 1
        self.coverage: Counter[str] = Counter()
        self.preambles: set[tuple[int, int]] = set()
        self.processes: dict[int, Process] = {}
        self.interrupted_commits: dict[int, int] = {}
        """By process ID, the position for whose replication the backend stopped waiting."""

    async def connect(self, name: str) -> Link:
        await self.network.sleep(1)
        if not self.nodes[name].is_up:
            raise ConnectionRefusedError("connection refused")
        return Process(self, self.nodes[name]).link

    def replicate(self, epoch: int, position: int) -> None:
        if epoch != self.epoch or not self.primary.is_up:
            return
        self.ledger.replicated = max(self.ledger.replicated, position)
        for node in self.nodes.values():
            self.network.schedule(node.lag_ms, partial(self._replay, node, position))

    def _replay(self, node: Node, position: int) -> None:
        node.replayed = max(node.replayed, position)

    def stop(self, node: Node, end: Callable[[Process], None]) -> None:
        node.is_up = False
        for process in list(self.processes.values()):
            if process.node is node:
                end(process)


class Process(Backend):
    """A backend that runs in simulated time."""

    def __init__(self, servers: Servers, node: Node) -> None:
        super().__init__(servers.ledger, {})
        self.node = node
        self.link = Link(servers.network, self)
        self.process_id = 100 + self.link.fileno()
        self.name = f"{node.name}/{self.process_id}"
        self.wait: Wait | None = None
        self.is_alive = True
        self.is_sampler = False
        """True for the connections on which the proxy polls WAL positions. The trace omits them."""
        self._servers = servers
        self._network = servers.network
        self._unparsed = b""
        self._messages: deque[tuple[int, bytes]] = deque()
        self._steps: Steps | None = None
        self._wait_count = 0
        self._is_inspected = False
        self._has_read = False
        servers.processes[self.process_id] = self

    @property
    def is_running_for_client(self) -> bool:
        """True during a tracked commit, and at the end of a read."""
        return self._has_read or (self.wait is not None and bool(self.work.token))

    def receive(self, data: bytes) -> None:
        if not self.is_alive:
            return
        if data and "user" not in self.defaults:
            self._start(data)
            return
        messages, self._unparsed = split_messages(self._unparsed + data)
        self._messages.extend(messages if data else [(m.TERMINATE, b"")])
        if self.wait is None:
            self._advance()

    def on_delivery(self) -> None:
        self._servers.on_step(self)

    def cancel(self) -> None:
        self._network.log(self.name, f"is signalled during {self.wait}")
        if self.wait is Wait.REPLICATION:
            self._servers.interrupted_commits[self.process_id] = self.commit_position
        if self.wait is not None:
            self._advance(SqlError("57014"))

    def terminate(self) -> None:
        """End the session as ``pg_terminate_backend`` and a fast shutdown do."""
        text = "terminating connection due to administrator command"
        if self.wait is Wait.REPLICATION:
            self.warn_unreplicated("57P01", f"canceling the wait for synchronous replication and {text}")
        else:
            self.output += build_report("FATAL", "57P01", text)
            self.flush()
        self._exit()

    def crash(self, silence_ms: int = 0) -> None:
        self.link.cut(silence_ms)
        self._exit()

    def _exit(self) -> None:
        self.is_alive = False
        self._servers.processes.pop(self.process_id, None)
        self.link.send(b"")

    def _start(self, packet: bytes) -> None:
        if packet[4:8] == _CANCEL_CODE:
            self._signal(int.from_bytes(packet[8:12]))
            self._exit()
            return
        words = packet[8:-2].decode().split("\0")
        self.defaults.update(zip(words[::2], words[1::2], strict=True))
        self.is_sampler = self.defaults["application_name"] == "holdfast reads"
        self.output = m.authentication(m.AUTH_OK) + m.backend_key_data(self.process_id, b"1234")
        self.send_ready()

    def _signal(self, process_id: int) -> None:
        target = self._servers.processes.get(process_id)
        if target is not None and target.node is self.node:
            target.cancel()

    def _advance(self, error: SqlError | None = None) -> None:
        """Process messages until the backend has to wait."""
        self._wait_count += 1
        while self.is_alive:
            self.wait = None
            if self._steps is None:
                if not self._messages:
                    return
                kind, body = self._messages.popleft()
                self._trace(kind, body)
                if kind == m.TERMINATE:
                    self._exit()
                    return
                self._steps = self.process(kind, body)
            try:
                self.wait = next(self._steps) if error is None else self._steps.throw(error)
            except StopIteration:
                self._steps = None
            error = None
            is_waiting = self.wait is not None and self._begin_wait(self.wait)
            if self.wait is not None or not self._is_inspected:
                self._servers.on_step(self)
            self._has_read = False
            if is_waiting:
                return

    def _trace(self, kind: int, body: bytes) -> None:
        """Log a message. The many that form one inspection count as one, also for the choice of faults."""
        if kind == m.SYNC:
            self._is_inspected = False
        if not self.is_sampler and not self._is_inspected:
            self._network.log_message(self.name, "reads", kind, body)
            self._is_inspected = b"holdfast_inspection" in body

    def _begin_wait(self, wait: Wait) -> bool:
        duration_ms = self._network.random.choice(_DURATIONS_MS[wait])
        if wait is Wait.SLOW_STATEMENT:  # they compete for one CPU
            duration_ms *= min(5, sum(process.wait is wait for process in self._servers.processes.values()))
        if wait is Wait.REPLICATION:
            self._network.log(self.name, f"commits {self.work.writes}")
            replicate = partial(self._servers.replicate, self._servers.epoch, self.commit_position)
            self._network.schedule(duration_ms, replicate)
        if duration_ms:
            self._network.schedule(duration_ms, partial(self._end_wait, self._wait_count))
        return duration_ms > 0

    def _end_wait(self, wait_count: int) -> None:
        if wait_count == self._wait_count:
            self._advance()

    def flush(self) -> None:
        output = self.output
        self.output = b""
        if not output:
            return
        if self._network.trace is not None and not self.is_sampler:
            self._network.log(self.name, "sends " + bytes(kind for kind, _ in split_messages(output)[0]).decode())
        if not self.is_sampler and self._network.random.random() < 0.12:
            self.link.send_fragmented(output)
        else:
            self.link.send(output)

    def on_statement(self, template: Template, number: int) -> None:
        servers = self._servers
        self._has_read = template.action is Action.READ or template is HIDDEN_WRITE
        is_routed = self.node is not servers.primary and self.get_setting("application_name").startswith("write")
        if is_routed and template is BEGIN_READ_ONLY:
            servers.coverage["routed transaction"] += 1
        if template is SET_LOCAL:
            # Only a move repeats the start of a transaction without a failover.
            servers.coverage["moved transaction"] += (servers.epoch, number) in servers.preambles
            servers.preambles.add((servers.epoch, number))

    def _read(self, template: Template, number: int) -> list[Row]:
        """Let the results of every other client depend on the epoch, so that their replays can mismatch."""
        rows = super()._read(template, number)
        if number // NUMBERS_PER_CLIENT % 2:
            return rows
        return [[*columns, (facts or b"") + b"%d" % self._servers.epoch] for *columns, facts in rows]

    def get_replay_position(self) -> int | None:
        return None if self.node is self._servers.primary else self.node.replayed

    def answer(self, text: bytes, values: Row) -> list[Row]:
        if b"_lsn()" in text:
            return [self._report_position(text)]
        if b"from pg_roles r, pg_database d" in text:
            return [[b"10", b"role", b"database", b"t"]]
        if b"FROM pg_sequence JOIN" in text:
            return []
        if b"routines AS (" in text:
            names = re.findall(rb'"(add_entry|writing_view|set_config)"', values[0] or b"")
            return [[b"n" + name, b"effect", b"WRITES"] for name in names]
        if b"pg_snapshot_xmin" in text:
            return [[b"1000"]]
        if b"AS versions" in text:
            return [[b"", b"true", b"", b""]]  # no object changes session state
        if b"'initial role'" in text:
            return [[b"initial role", b"", b"app"]]
        if b"AS state (" in text:
            return self._report_state(values)
        if b"pg_cancel_backend" in text:
            for process_id in re.findall(rb"\d+", values[0] or b""):
                self._signal(int(process_id))
            return []
        if b"pg_stat_get_activity" in text:
            other = self._servers.processes.get(int(values[0] or 0))
            return [] if other is None else [[b"client backend", *_WAIT_EVENTS.get(other.wait, (None, None))]]
        return super().answer(text, values)

    def _report_position(self, text: bytes) -> Row:
        replayed = self.get_replay_position()
        lsn = str(to_lsn(len(self.ledger.commits) if replayed is None else replayed)).encode()
        if b"pg_is_in_recovery" in text:
            if replayed is None:
                return [b"f", b"%08X" % self._servers.epoch, lsn, b"t", b"10"]
            return [b"t", None, None, b"t", b"10"]
        if b"pg_last_wal_replay_lsn" in text:
            return [str(to_lsn(self.node.replayed)).encode()]
        if replayed is not None:
            raise SqlError("55000")
        if b"holdfast.lsn" in text:
            return [b"%d:%b" % (self._servers.epoch, lsn)]
        return [lsn, lsn]

    def _report_state(self, values: Row) -> list[Row]:
        asked = (values[0] or b"").decode().strip("{}").split(",")
        if len(values) > 1:  # custom parameters
            return [[values[1], name.encode(), self.get_setting(name).encode()] for name in asked]
        self._servers.coverage["state check"] += 1
        rows: list[Row] = [
            [b"set" if name in self.work.settings else b"default", name.encode(), self.get_setting(name).encode()]
            for name in sorted({*asked, *self.work.settings})
            if "." not in name
        ]
        rows += [[b"identity", b"session_authorization", b"app"], [b"identity", b"role", b"app"]]
        if self.locks:
            rows.append([b"lock", b"", b""])
        return rows
