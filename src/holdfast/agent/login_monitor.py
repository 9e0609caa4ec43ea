"""Test logins to the local server. Established sessions outlive many faults that stop new ones."""

import contextlib
from collections.abc import Callable
from typing import Final

from holdfast.agent.dependencies import LocalServer
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.core.model.inventory import UnloggedCheck
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha import repair_ladder
from holdfast.ha.observation import Observation
from holdfast.postgres.session import DATABASE
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms

_MAX_SUSPECTS: Final = 4
"""Limit on the databases that are tested in every round."""


class LoginMonitor:
    """The task that tests logins, and keeps the results for `holdfast.ha.repair_ladder`.

    Each round tests the next database in turn, and also those whose logins fail here or on another node.
    """

    def __init__(
        self,
        server: LocalServer,
        timeouts: Timeouts,
        observation: Callable[[], Observation | None],
        features: FeatureHooks,
    ) -> None:
        self._features = features
        self._server = server
        self._timeouts = timeouts
        self._observation = observation
        self._databases = [DATABASE]
        self._rounds = 0
        self._next_round_ms = 0
        self._postmaster_id: str | None = None
        self._suspects: list[str] = []
        """The databases without a successful login since one has failed."""
        self._failing_since_ms: dict[str, int] = {}
        self._crashes_ms: dict[str, list[int]] = {}
        self.errors: dict[str, str] = {}
        """PostgreSQL's message for each database whose logins have failed for ``hang_timeout_ms``."""
        self.working_databases: tuple[str, ...] = ()
        """The databases that fail on another node, and not here."""
        self.accepts_other_logins = True
        """False if every database is known to fail."""
        self.has_clients = True
        """False if every database fails and no application has a session."""
        self.has_commit_error = False
        """Set by the caller while the heartbeat fails."""
        self.is_failover_lossless = False
        """While logins or commits fail: True if a promotion would keep the primary's unlogged tables and slots."""

    def reset(self) -> None:
        """Discard the results, because a repair may have changed them."""
        self._crashes_ms.clear()
        self._failing_since_ms.clear()
        self.errors = {}
        self.working_databases = ()

    async def run(self) -> None:
        while True:
            await pacing.pause(self._timeouts.probe_interval_ms)
            postmaster_id = self._server.get_postmaster_id()
            if postmaster_id != self._postmaster_id:
                self._postmaster_id = postmaster_id
                self._next_round_ms = 0
                if not self._crashes_ms:
                    self.reset()
            if postmaster_id is not None and (o := self._observation()) is not None:
                await self._test_databases(o)

    async def _test_databases(self, o: Observation) -> None:
        requested = [name for peer in repair_ladder.list_peer_repairs(o).values() for name in peer.failing_databases]
        names = [*self._suspects[:_MAX_SUSPECTS], *requested]
        is_round_due = monotonic_ms() >= self._next_round_ms
        is_listed = bool(names or is_round_due) and await self._list_databases()
        if self._suspects and o.server.status is ServerStatus.PRIMARY:
            names += self._list_unsuspected()[:1]  # it shows whether the whole server fails
        if is_round_due and len(self._suspects) < _MAX_SUSPECTS:
            # The margin keeps a round from missing its tick on an idle cluster.
            interval_ms = self._timeouts.idle_check_interval_ms - self._timeouts.loop_interval_ms
            self._next_round_ms = monotonic_ms() + interval_ms
            self._rounds += 1
            names.append(self._databases[self._rounds % len(self._databases)])
        working = [name for name in dict.fromkeys(names) if name in self._databases and await self._test(name, o)]
        self.working_databases = tuple(name for name in working if name in requested)
        self.accepts_other_logins = not is_listed or bool(self._list_unsuspected())
        self.has_clients = self.accepts_other_logins or await self._may_have_clients()
        self.is_failover_lossless = (bool(self._suspects) or self.has_commit_error) and await self._check_failover(o)

    def _list_unsuspected(self) -> list[str]:
        return [name for name in self._databases if name not in self._suspects]

    async def _may_have_clients(self) -> bool:
        with contextlib.suppress(PostgresError):
            return self._features.list_backends is not None and bool(await self._features.list_backends())
        return True

    async def _check_failover(self, o: Observation) -> bool:
        if o.cluster_state is None or o.server.status is not ServerStatus.PRIMARY:
            return False
        candidates = [name for name in o.cluster_state.data_nodes if name != o.node and o.policy.is_promotable(name)]
        try:
            # The files are read because the catalog of a damaged database cannot be.
            losses = list(await self._features.list_unlogged_files(UnloggedCheck()))
            for name in candidates:
                losses += await self._features.list_slots_not_ready(name)
        except HoldfastError, OSError:
            return False
        return not losses

    async def _list_databases(self) -> bool:
        """Update the list, and return whether that has succeeded."""
        try:
            self._databases = await self._server.list_databases() or [DATABASE]
        except PostgresError:
            return False
        for name in set(self._suspects).difference(self._databases):
            self._suspects.remove(name)
            self._crashes_ms.pop(name, None)
            self._forget_failure(name)
        return True

    async def _test(self, database: str, o: Observation) -> bool:
        """Try one login, record its outcome, and return whether it has succeeded."""
        crashes = self._crashes_ms.get(database)
        if crashes and monotonic_ms() - crashes[-1] < self._timeouts.test_login_timeout_ms << (len(crashes) - 1):
            return False  # each attempt would end all sessions
        try:
            error = await self._server.try_login(database)
        except PostgresError:  # failure detection judges a server that does not answer
            self._forget_failure(database)
            return False
        if error is None:
            self._crashes_ms.pop(database, None)
            self._suspects = [name for name in self._suspects if name != database]
            self._forget_failure(database)
            return True
        if error.is_crash:
            self._crashes_ms.setdefault(database, []).append(monotonic_ms())
        if repair_ladder.is_refusal(error.sqlstate):
            self._forget_failure(database)
            return False
        now_ms = monotonic_ms()
        if database not in self._suspects:
            self._suspects.append(database)
        failing_ms = now_ms - self._failing_since_ms.setdefault(database, now_ms)
        if error.is_crash or failing_ms >= o.timeouts.hang_timeout_ms:
            self.errors[database] = error.message
        pacing.resume()
        return False

    def _forget_failure(self, database: str) -> None:
        self._failing_since_ms.pop(database, None)
        self.errors.pop(database, None)
