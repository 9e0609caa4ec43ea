"""What an agent is made of: the parts that reach outside of it. A simulation puts its own in their place."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Literal, Protocol

from pydantic import JsonValue

from holdfast.agent.persistent_state import IdGenerator, PersistentStateStore
from holdfast.agent.probes import PeerClient, SessionProbe
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.model.capture import CaptureManifest, CaptureRequest
from holdfast.model.cluster_state import Member, Quorum
from holdfast.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.model.node_health import ActivityStats, HostResources
from holdfast.model.server_view import ServerView, Upstream, WalSender


class LocalServer(Protocol):
    """What an agent asks of its PostgreSQL; `holdfast.postgres.server.Server` says what each call does and raises."""

    @property
    def exited(self) -> asyncio.Event: ...  # noqa: D102

    def read_incarnation(self) -> str | None: ...  # noqa: D102

    async def set_incarnation(self, incarnation: str) -> None: ...  # noqa: D102

    def get_system_identifier(self) -> str | None: ...  # noqa: D102

    async def initialize(self) -> None: ...  # noqa: D102

    async def start(self, *, standby: bool) -> None: ...  # noqa: D102

    async def adopt(self) -> bool: ...  # noqa: D102

    async def stop(self, mode: Literal["fast", "immediate"], deadline_ms: int) -> None: ...  # noqa: D102

    async def kill(self) -> None: ...  # noqa: D102

    async def arm_watchdog(self, deadline_ms: int, lease_id: str) -> None: ...  # noqa: D102

    async def read_watchdog_deadline(self) -> tuple[int, str] | None: ...  # noqa: D102

    async def disarm_watchdog(self) -> None: ...  # noqa: D102

    async def poll(self) -> ServerView: ...  # noqa: D102

    async def find_server_error(self) -> str | None: ...  # noqa: D102

    async def find_end_of_wal(self) -> WalPosition: ...  # noqa: D102

    async def stop_streaming(self) -> WalPosition: ...  # noqa: D102

    @property
    def last_receive_ms(self) -> int | None: ...  # noqa: D102

    async def follow(self, upstream: Upstream, member: Member) -> None: ...  # noqa: D102

    async def promote(self, epoch: int) -> None: ...  # noqa: D102

    async def set_quorum(self, quorum: Quorum | None) -> None: ...  # noqa: D102

    async def write_epoch_record(self, epoch: int) -> Lsn: ...  # noqa: D102

    async def write_heartbeat(self, epoch: int, deadline_ms: int | None = None) -> None: ...  # noqa: D102

    async def write_quorum_heartbeat(self, epoch: int) -> None: ...  # noqa: D102

    async def sample_activity(self) -> ActivityStats: ...  # noqa: D102

    async def probe_storage(self) -> None: ...  # noqa: D102

    def read_completed_writes(self) -> int | None: ...  # noqa: D102

    def read_timeslice_counts(self) -> dict[int, int] | None: ...  # noqa: D102

    def read_postmaster_runnable_ms(self) -> float | None: ...  # noqa: D102

    async def sample_resources(self) -> HostResources: ...  # noqa: D102

    async def read_flush_lsn(self) -> Lsn: ...  # noqa: D102

    async def checkpoint(self) -> None: ...  # noqa: D102

    async def count_active_transactions(self) -> int: ...  # noqa: D102

    async def read_timeline_history(self, timeline: int) -> TimelineHistory: ...  # noqa: D102

    async def ensure_slots(self, nodes: Collection[str]) -> None: ...  # noqa: D102

    async def advance_slots(self, flushed: Mapping[str, Lsn]) -> None: ...  # noqa: D102

    async def list_walsenders(self) -> Mapping[str, WalSender]: ...  # noqa: D102

    async def terminate_walsender(self, node: str, sender: WalSender) -> None: ...  # noqa: D102

    async def kill_walsender(self, sender: WalSender) -> None: ...  # noqa: D102

    async def record_diagnostic_snapshot(self, reason: str) -> Mapping[str, JsonValue]: ...  # noqa: D102

    async def is_crashed_primary(self) -> bool: ...  # noqa: D102

    async def capture(  # noqa: D102
        self, request: CaptureRequest, progress: Callable[[str, float | None], None]
    ) -> CaptureManifest | None: ...

    async def rewind(  # noqa: D102
        self, source: Upstream, local_end: WalPosition, progress: Callable[[str, float | None], None]
    ) -> LostTransactionReport | WalAnalysisFailure | None: ...

    async def clone(  # noqa: D102
        self, source: Upstream, member: Member, progress: Callable[[str, float | None], None]
    ) -> None: ...

    async def close(self) -> None: ...  # noqa: D102


class AccessControl(Protocol):
    """Whom PostgreSQL lets in; `holdfast.postgres.server.Server` says what each call does and raises."""

    def set_isolation(self, hba_rules: Collection[str] | None) -> None: ...  # noqa: D102

    async def apply_isolation(self) -> None: ...  # noqa: D102

    async def is_crashed_primary(self) -> bool: ...  # noqa: D102


@dataclass(frozen=True, slots=True)
class AgentDependencies:
    """Everything outside of one agent's own head."""

    server: LocalServer
    dcs: Dcs
    peer_client: PeerClient
    sql_probe: SessionProbe
    state_store: PersistentStateStore
    event_log: EventLog
    id_generator: IdGenerator
    access_control: AccessControl | None = None
    """None: this node is never cut off."""
