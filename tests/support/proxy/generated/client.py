"""A simulated client, which sends its workload in random pieces, cancels statements and disconnects."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.generated import statements as s
from tests.support.proxy.generated.backend import split_messages
from tests.support.proxy.generated.checker import ResponseChecker
from tests.support.proxy.generated.network import Link
from tests.support.proxy.generated.statements import Action, Template, Violation
from tests.support.proxy.generated.workload import Batch, Workload

if TYPE_CHECKING:
    from tests.support.proxy.generated.scenario import Scenario

_THINK_TIMES_MS = (*(0, 0, 0, 0, 1, 2, 5, 30) * 3, 400)
"""The longest lets a failover and a replay finish while the client is idle."""


class _CancelConnection:
    def __init__(self, on_closed: Callable[[], None]) -> None:
        self._on_closed = on_closed

    def receive(self, data: bytes) -> None:
        self._on_closed()

    def on_delivery(self) -> None: ...


class Client:
    def __init__(self, scenario: Scenario, number: int) -> None:
        random = scenario.random
        self.name = f"client {number}"
        self.is_done = False
        self._scenario = scenario
        self._network = scenario.network
        self._random = random
        self._number = number
        self._port = EndpointKind.READ if random.random() < scenario.read_port_share else EndpointKind.WRITE
        self._is_reader = self._port is EndpointKind.READ or random.random() < 0.1
        self._is_survivable = random.random() < 0.5
        self._pipelined_share = random.choice((0, 0, 0, 0.5, 1))
        self._fragmented_share = random.choice((0, 0, 0, 0.1, 0.6))
        ledger = scenario.servers.ledger
        self._workload = Workload(random, ledger, number, 0 if self._is_reader else scenario.write_share)
        self._workload.reads += scenario.extra_reads
        self._checker = ResponseChecker(ledger, self._workload, is_survivable=self._is_survivable)
        self._script = self._generate()
        self._unsent: deque[Batch] = deque()
        self._unparsed = b""
        self._cancel_key = b""
        self._cancels = 0
        self._is_logged_in = False
        self._is_connected = True
        self._link = Link(self._network, self)

    def connect(self) -> None:
        login = {"user": "app", "database": "app", "application_name": self._port + self._random.choice("1112")}
        if self._is_survivable:
            login["holdfast.survivable_errors"] = "on"
        self._network.log(self.name, f"connects to the {self._port} port with {login}")
        self._scenario.accept(self._port, self._link)
        self._link.send(m.startup_message(login))

    def disconnect(self) -> None:
        if not self._is_connected:
            return
        self._network.log(self.name, "disconnects")
        self._is_connected = False
        self.is_done = True
        if self._random.random() < 0.5:
            self._link.cut()
        else:
            self._link.send(m.TERMINATE_MESSAGE)
            self._link.send(b"")

    def _generate(self) -> Iterator[list[Batch]]:
        """Yield groups of batches. Each is generated when the previous one has been answered."""
        random = self._random
        workload = self._workload
        is_ambiguous = s.AMBIGUOUS_INSERT in workload.writes
        if random.random() < 0.25:
            setting = random.choice(list(s.DIALECTS))
            yield (batches := workload.build_single(setting))
            if batches[0].error is None:
                workload.use_dialect(setting)
            else:  # the setting may be unknown
                workload.writes = list(s.WRITES)
        if random.random() < 0.15:
            yield workload.build_preparation()
        is_locking = random.random() < 0.04
        if is_locking:
            yield workload.build_single(s.LOCK)
        for _ in range(random.choice((1, 1, 2, 2, 4))):
            if self._is_reader and self._scenario.lsn_tokens and random.random() < 0.7:
                yield from self._wait_for_other_client()
            batches = workload.build_transaction()
            if random.random() < self._pipelined_share / 2 and len(batches[-1].statements) == 1:
                batches += workload.build_transaction()
            yield batches
            while self._checker.status != m.IDLE:
                yield workload.build_single(s.ROLLBACK)
            if not self._is_reader and random.random() < 2 * self._scenario.read_port_share:
                yield from self._publish_position()
        if (
            is_locking or is_ambiguous or random.random() < 0.3
        ):  # the others stay, because a disconnect could hide a leak
            self.disconnect()

    def _publish_position(self) -> Iterator[list[Batch]]:
        if not self._checker.visible_writes:
            return
        yield (batches := self._workload.build_single(s.SHOW_LSN))
        if batches[0].error is None:
            writes = set(self._checker.visible_writes)
            self._scenario.lsn_tokens.append((self._checker.last_value, self._number, writes))

    def _wait_for_other_client(self) -> Iterator[list[Batch]]:
        token, client, writes = self._scenario.lsn_tokens[-1]
        template = Template(b"SET holdfast.wait_for = '%b'" % token, Action.OTHER, b"SET")
        yield (batches := self._workload.build_single(template))
        self._workload.observed_client = client
        self._checker.visible_writes = set(writes) if batches[0].error is None else set()
        self._scenario.coverage["wait_for"] += 1

    def _send_next(self) -> None:
        if self.is_done:
            return
        if not self._checker.pending:
            self._scenario.check_idle_client(self._cancel_key)
        if not self._unsent:
            self._unsent.extend(next(self._script, ()))
        if not self._unsent:
            self.is_done = True
            return
        self._send(self._unsent.popleft(), 0)
        while self._unsent and self._random.random() < self._pipelined_share:
            self._send(self._unsent.popleft(), self._random.choice((0, 0, 0, 1, 3, 10)))

    def _send(self, batch: Batch, delay_ms: int) -> None:
        random = self._random
        batch.may_be_cancelled = self._cancels > 0
        self._checker.expect(batch)
        for message in batch.messages:
            self._network.log_message(self.name, "sends", message[0], message[5:])
        if random.random() >= self._fragmented_share:
            self._link.send(b"".join(batch.messages), delay_ms)
        elif random.random() < 0.5:
            self._link.send_fragmented(b"".join(batch.messages))
        else:
            for message in batch.messages:
                self._link.send(message, random.choice((0, 1, 5)))
        if any(statement.template.padding_bytes for statement in batch.statements):
            self._link.stall(random.choice((0, 30)))

    def on_delivery(self) -> None:
        random = self._random
        if random.random() < self._scenario.client_fault_rate:
            fault = self.disconnect if random.random() < 0.2 else self._cancel
            self._network.schedule(random.choice((0, 0, 0, 1, 2, 3, 5, 20, 100, 500)), fault)

    def _cancel(self) -> None:
        if not self._is_logged_in or self.is_done:
            return
        self._network.log(self.name, "cancels")
        self._cancels += 1
        for batch in self._checker.pending:
            batch.may_be_cancelled = True
        link = Link(self._network, _CancelConnection(self._on_cancel_confirmed))
        self._scenario.accept(self._port, link)
        link.send(m.cancel_request(int.from_bytes(self._cancel_key[:4]), self._cancel_key[4:]))

    def _on_cancel_confirmed(self) -> None:
        self._cancels -= 1

    def receive(self, data: bytes) -> None:
        if not self._is_connected:
            return
        self._scenario.last_response_ms = self._network.now_ms
        messages, self._unparsed = split_messages(self._unparsed + data)
        try:
            for kind, body in messages:
                self._network.log_message(self.name, "receives", kind, body)
                self._receive_message(kind, body)
            if not data:
                self._on_closed()
        except Violation as violation:
            raise Violation(f"{violation} ({self.name})") from None

    def _receive_message(self, kind: int, body: bytes) -> None:
        if kind == m.ERROR:
            self._scenario.record_error(m.read_error_report(body))
        if self._is_logged_in:
            self._checker.receive(kind, body)
        elif kind == m.BACKEND_KEY_DATA:
            self._cancel_key = body
        elif kind == m.ERROR:
            self._checker.fatal = m.read_error_report(body)
        if kind == m.READY_FOR_QUERY and not self._checker.pending:
            self._is_logged_in = True
            self._network.schedule(self._random.choice(_THINK_TIMES_MS), self._send_next)

    def _on_closed(self) -> None:
        self._network.log(self.name, "is disconnected")
        self._is_connected = False
        self.is_done = True
        is_inside_row = self._unparsed.startswith(b"D") or any(
            statement.template is s.HUGE_READ for batch in self._checker.pending for statement in batch.statements
        )
        if self._checker.fatal is None and not is_inside_row:
            raise Violation("disconnected without an error")
