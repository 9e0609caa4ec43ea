"""After any sequence of events, a session ends with no waits and no leaked permits."""

import asyncio

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.quarantine import QuarantinePermit
from tests.support.proxy.session_harness import SessionHarness
from tests.unit.proxy.test_fast_path import Event, sessions, steps

QUERY = m.query("select 1")


class ContendedHarness(SessionHarness):
    """Harness with a competing session, which takes the probation slot or the only admission slot."""

    def __init__(self, pooling: str) -> None:
        super().__init__(pooling, fast=True)
        self._quarantine_permit = QuarantinePermit()
        self._permit = Permit()

    def rival(self, comes: bool) -> None:
        """Start or end another session's execution of the query on probation."""
        quarantine = self.endpoint.quarantine
        quarantine.release(self._quarantine_permit)
        if comes and self._quarantine_permit.entry is None:
            quarantine.request_admission(
                self._quarantine_permit, b"select 1", self.session.login, self._permit, may_wait=False, is_executed=True
            )

    def occupy_admission(self, closes: bool) -> None:
        """Take or release the only admission slot for another session."""
        admission = self.endpoint.admission
        admission.limiter.limit = 1 if closes else None
        if closes and not self._permit.is_admitted:
            admission.try_admit(self._permit)
        elif not closes:
            admission.release_unused(self._permit)
            admission._admit_waiters()

    def overdue(self) -> None:
        """Expire all waits for admission and probation."""
        admission, quarantine = self.endpoint.admission, self.endpoint.quarantine
        for queue in admission.limiter.queues.values():
            before, queue.settings = queue.settings, queue.settings.model_copy(update={"queue_timeout_ms": 0})
            admission._poll()
            queue.settings = before
        for entry in list(quarantine._entries.values()):
            for permit in list(entry.queue):
                quarantine._on_wait_timeout(entry, permit)

    @property
    def _waits_for_server(self) -> bool:
        task = self.session._wait_task
        return self.session._waiter is not None or (task is not None and self.session.waits_for_server)

    def attach(self) -> None:
        """Provide a server to the waiting session, through the pool's queue if it waits there."""
        pool = self.session.pool
        if pool is not None and pool.waiting_count:
            backend = self._new_server()
            pool.open_count += pool.open_count < pool.limits.size
            pool.add_connection(backend.connection)
            pool.put(backend.connection)
        elif self.session._wait_task is None or self._waits_for_server:
            super().attach()

    async def turn(self) -> None:
        """Run a few event loop iterations."""
        for _ in range(3):
            await asyncio.sleep(0)

    async def settle(self) -> None:
        """Lift every restriction, and deliver all responses."""
        self.rival(False)
        self.occupy_admission(False)
        self.endpoint.quarantine.replace_queries([])
        self.set_lease_valid(True)
        self.set_client_backpressure(False)
        self.set_server_buffer_full(False)
        self.finish_cancels()
        for _ in range(20):
            await self.turn()
            if self._waits_for_server:
                self.attach()
            self.observe()
            self.answer(100)

    def kept(self) -> dict[str, object]:
        """Return the counts that must be zero once the session has ended."""
        session, endpoint, pool = self.session, self.endpoint, self.session.pool
        permit = session.permits.quarantine
        entry = None if permit is None else permit.entry
        return {
            "waits": session._wait_task is not None or session._waiter is not None,
            "in_flight": endpoint.admission.limiter.in_flight,
            "admission queue": endpoint.admission.limiter.waiting,
            "on probation": 0 if entry is None else entry.probation.in_flight,
            "orphans": len(endpoint.orphans),
            "pool queue": 0 if pool is None else pool.waiting_count,
            "client is held back": self.sink.calls.count("pause") - self.sink.calls.count("resume") > 0,
        }

    def orphans_hold_permits(self) -> bool:
        return all(orphan.permit.is_admitted for orphan in self.endpoint.orphans._orphans)


others = st.sampled_from(
    [
        *[
            ("rival", (True,)),
            ("rival", (True,)),
            ("rival", (False,)),
            ("occupy_admission", (True,)),
            ("occupy_admission", (False,)),
        ],
        *[
            ("overdue", ()),
            ("quarantine", (b"select 1", QuarantineState.PROBATION)),
            ("disconnect_client", ()),
            ("lose", ()),
        ],
    ]
).map(lambda event: [event])
crowded = st.one_of(
    sessions,
    st.lists(st.one_of(steps, others), min_size=1, max_size=12).map(
        lambda parts: [
            ("quarantine", (b"select 1", QuarantineState.PROBATION)),
            *(event for part in parts for event in part),
        ]
    ),
)


async def _play(pooling: str, events: list[Event]) -> None:
    harness = ContendedHarness(pooling)
    try:
        for name, arguments in events:
            getattr(harness, name)(*arguments)
            await harness.turn()
            harness.observe()
            assert harness.orphans_hold_permits(), (name, arguments)
        await harness.settle()
        if not harness.session.is_closed and not harness.sink.is_closing():
            kept = harness.kept()
            assert not kept["waits"]
            assert not kept["client is held back"]
        harness.disconnect_client()
        harness.disconnect_client()  # Terminate is followed by the end of the connection
        await harness.settle()
        assert not any(value for name, value in harness.kept().items() if name != "client is held back"), harness.kept()
    finally:
        harness.close()
        await harness.turn()


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_statement_whose_response_is_withheld_does_not_outlast_its_client(pooling: str) -> None:
    harness = ContendedHarness(pooling)
    try:
        harness.send(m.query("begin"), 0)
        await harness.settle()
        harness.send(QUERY, 0)
        harness.set_lease_valid(False)
        harness.observe()
        harness.answer(100)
        assert harness.kept()["in_flight"] == 1
        harness.disconnect_client()
        assert not any(harness.kept().values())
    finally:
        harness.close()
        await harness.turn()


@pytest.mark.parametrize("pooling", ["session", "transaction"])
def test_session_ends_without_waits_or_leaks(pooling: str) -> None:
    @settings(deadline=None, max_examples=40, suppress_health_check=list(HealthCheck))
    @given(crowded)
    @example(
        [
            ("quarantine", (b"select 1", QuarantineState.PROBATION)),
            *[("rival", (True,)), ("send", (QUERY, 0)), ("lose", ()), ("rival", (False,))],
        ]
    )
    @example(
        [
            ("quarantine", (b"select 1", QuarantineState.PROBATION)),
            *[("occupy_admission", (True,)), ("send", (QUERY, 0)), ("overdue", ()), ("occupy_admission", (False,))],
        ]
    )
    @example(
        [
            ("queue_server_output", (m.parameter_status("x", "z"),)),
            ("answer", (1,)),
            ("send", (QUERY, 0)),
            ("answer", (100,)),
        ]
    )
    @example([("send", (QUERY + b"?\0\0\0\4", 0)), ("answer", (100,))])
    @example([("send", (m.query("copy t from stdin"), 0)), ("attach", ()), ("answer", (100,))])
    @example([("send", (QUERY + m.TERMINATE_MESSAGE, 0)), ("disconnect_client", ())])
    @example(
        [
            ("quarantine", (b"select 1", QuarantineState.PROBATION)),
            ("rival", (True,)),
            ("send", (QUERY, 0)),
            ("disconnect_client", ()),
        ]
    )
    def play(events: list[Event]) -> None:
        asyncio.run(_play(pooling, events))

    play()
