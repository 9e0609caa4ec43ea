"""The store as one agent sees it: the register, the recruits and the nodes, kept true by one watch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from holdfast.model.errors import EnvironmentFault, RegisterError
from holdfast.model.keys import Keys
from holdfast.model.lease import LeaseRecord
from holdfast.model.plan import PlannedSwitchover
from holdfast.model.policy import DEFAULT_POLICY, Policy
from holdfast.model.register import NodeRecord, Recruit, Register
from holdfast.model.report import ProxyOutcome, ProxySight
from holdfast.node.clock import monotonic_ms
from holdfast.store.contract import ABSENT, Connected, Deleted, Disconnected, Entry, Put, Resync, Store

log = structlog.get_logger(__name__)


class Registry:
    """Follows everything below the cluster's prefix; calls ``on_change`` after each change that matters.

    ``on_trouble`` is called when a proxy says that it has met trouble with the primary.
    """

    def __init__(
        self, store: Store, keys: Keys, on_change: Callable[[], None], on_trouble: Callable[[], None] = lambda: None
    ) -> None:
        self._store = store
        self._keys = keys
        self._on_change = on_change
        self._on_trouble = on_trouble
        self.synced = asyncio.Event()
        self.connected = False
        self.register: Register | None = None
        self.register_revision = ABSENT
        self.unreadable: str | None = None
        self.nodes: dict[str, NodeRecord] = {}
        """Addresses outlive the lease of a record: a node that fell silent is still asked, also by who comes later."""
        self.proxies: dict[str, ProxySight] = {}
        self.obeying: dict[str, int] = {}
        """The newest epoch that each living proxy has obeyed."""
        self._recruits: dict[str, Recruit] = {}
        self.policy = DEFAULT_POLICY
        self.policy_revision = ABSENT
        self.approved_epoch: int | None = None
        self.planned: PlannedSwitchover | None = None
        self.lease: LeaseRecord | None = None
        self.lease_revision = ABSENT
        self.lease_renewed_ms: int | None = None
        """When the last renewal was seen; one that may have been missed counts from when it was looked for again."""
        self._lease_ends_ms = 0
        """The latest end of any lease that was seen: a store that is put back shortens none."""

    async def wait_for_store(
        self, endpoints: Sequence[str], limit_ms: int | None, woken: asyncio.Event, is_over: Callable[[], bool]
    ) -> None:
        """Wait for the first word of the store, or until ``is_over``, which is looked at when ``woken`` is set.

        Raises EnvironmentFault when ``limit_ms`` have passed.
        """
        try:
            async with asyncio.timeout(None if limit_ms is None else limit_ms / 1000):
                while not (self.synced.is_set() or is_over()):
                    await woken.wait()
                    woken.clear()
        except TimeoutError:
            raise EnvironmentFault(
                f"store.endpoints: no etcd answers at {', '.join(endpoints)}: start it, or correct the setting"
            ) from None

    def recruits(self) -> tuple[Recruit, ...]:
        """Who has joined the register's epoch."""
        if self.register is None or not self._recruits:
            return ()
        prefix = self._keys.recruits(self.register.epoch)
        return tuple(r for key, r in sorted(self._recruits.items()) if key.startswith(prefix))

    async def run(self) -> None:
        """Watch for ever."""
        async for change in self._store.watch(self._keys.prefix):
            match change:
                case Resync(snapshot):
                    self._reset(snapshot.entries)
                    self.connected = True
                    self.synced.set()
                case Put(entry):
                    if not self._put(entry):
                        continue
                case Deleted(key):
                    self._deleted(key)
                case Connected():
                    self.connected = True
                case Disconnected(reason):
                    self.connected = False
                    log.warning("store.silent", reason=reason)
            self._on_change()

    def swapped(self, register: Register, revision: int) -> None:
        """The own swap succeeded; the watch will say so later."""
        if revision > self.register_revision:
            self.register, self.register_revision, self.unreadable = register, revision, None
            self._on_change()

    def joined(self, key: str, recruit: Recruit) -> None:
        """The own record of an epoch is written; the watch will say so later."""
        self._recruits[key] = recruit

    def lease_is_now(self, entry: Entry) -> None:
        """The lease as it was just read or written."""
        if entry.revision <= self.lease_revision:
            return
        try:
            lease = LeaseRecord.from_json(entry.value)
        except RegisterError as error:
            log.error("store.unreadable", key=entry.key, error=str(error))
            return
        if not lease.revoked or lease.renewed_revision != self.lease_revision:
            self.lease_renewed_ms = monotonic_ms()
        renewed_ms = self.lease_renewed_ms or monotonic_ms()
        self._lease_ends_ms = max(self._lease_ends_ms, renewed_ms + lease.length_ms)
        self.lease, self.lease_revision = replace(lease, length_ms=self._lease_ends_ms - renewed_ms), entry.revision

    def lease_is_gone(self) -> None:
        """There is no lease."""
        self.lease, self.lease_revision = None, ABSENT

    def policy_is_now(self, entry: Entry) -> None:
        """The policy as it was just read or written; one that cannot be read changes nothing."""
        if entry.revision <= self.policy_revision:
            return
        self.policy_revision = entry.revision
        self.policy = Policy.from_json(entry.value)

    def _reset(self, entries: tuple[Entry, ...]) -> None:
        self.register, self.register_revision, self.unreadable = None, ABSENT, None
        self.policy_revision, self.approved_epoch = ABSENT, None
        if not any(entry.key == self._keys.policy for entry in entries):  # one that cannot be read changes nothing
            self.policy = DEFAULT_POLICY
        # The history is gone, and with it what a renewal's revision could be compared to.
        self.lease_is_gone()
        self._recruits.clear()
        self.proxies.clear()
        self.planned = None
        self.obeying.clear()
        for entry in entries:
            self._put(entry)

    def _put(self, entry: Entry) -> bool:
        """Take an entry in; returns whether the agent has to look at once: each look takes from what clients wait for.

        Who waits for proxies to obey looks often enough by itself.
        """
        key, keys = entry.key, self._keys
        try:
            if key == keys.register:
                if entry.revision > self.register_revision:
                    self.register_revision = entry.revision
                    self.register = Register.from_json(entry.value)
                    self.unreadable = None
            elif key.startswith(keys.nodes):
                record = NodeRecord.from_json(entry.value)
                known = self.nodes.get(record.member.node)
                self.nodes[record.member.node] = record
                return known is None or known.address() != record.address()
            elif key.startswith(keys.addresses):
                address = NodeRecord.from_json(entry.value)
                known = self.nodes.get(address.member.node)
                self.nodes[address.member.node] = known.moved_to(address) if known is not None else address
            elif key.startswith(keys.proxies):
                sight = replace(ProxySight.from_json(entry.value), heard_ms=monotonic_ms())
                self.proxies[key] = sight
                if sight.outcome is not ProxyOutcome.ANSWERS:
                    self._on_trouble()
            elif key.startswith(keys.all_recruits):
                self._recruits[key] = Recruit.from_json(entry.value)
            elif key.startswith(keys.obeying):
                self.obeying[key] = int(entry.value)
                return False
            elif key == keys.policy:
                self.policy_is_now(entry)
            elif key == keys.lease:
                self.lease_is_now(entry)
                return self.lease is None or self.lease.revoked
            elif key == keys.planned:
                self.planned = PlannedSwitchover.from_json(entry.value)
            elif key == keys.approval:
                self.approved_epoch = int(entry.value)
        except (RegisterError, ValueError) as error:
            log.error("store.unreadable", key=key, error=str(error))
            if key == keys.register:
                self.register, self.unreadable = None, str(error)
        return not key.startswith((keys.all_of_journal, keys.clocks))

    def _deleted(self, key: str) -> None:
        if key == self._keys.register:
            self.register, self.register_revision = None, ABSENT
        elif key == self._keys.policy:
            self.policy, self.policy_revision = DEFAULT_POLICY, ABSENT
        elif key == self._keys.approval:
            self.approved_epoch = None
        elif key == self._keys.planned:
            self.planned = None
        elif key == self._keys.lease:
            self.lease_is_gone()
        else:
            self._recruits.pop(key, None)
            self.proxies.pop(key, None)
            self.obeying.pop(key, None)
