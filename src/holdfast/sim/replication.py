"""Streaming between simulated servers: a walsender, a walreceiver, and what is in flight between them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.model.lsn import Lsn
from holdfast.model.server_view import ServerStatus
from holdfast.sim.network import OrderedChannel

if TYPE_CHECKING:
    from holdfast.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
    from holdfast.sim.postgres import SimulatedPostgres
    from holdfast.sim.standby_names import SyncStandbyNames

RETRY_MS = 300.0
"""Between two attempts of a standby to connect (the product sets 100 ms; nothing depends on it)."""

REPLICATION_TIMEOUT_MS = 5000.0
"""``wal_receiver_timeout`` and the walsender's: a cut longer than this ends the connection at both ends."""


class SimulatedWalSender:
    """A walsender: the upstream's end of a connection."""

    __slots__ = (
        *(
            "caught_up",
            "to_standby",
            "flushed_lsn",
            "is_open",
            "name",
            "sync_names",
            "pid",
            "receiver",
            "reply_count",
            "sent_count",
            "server",
        ),
        "to_upstream",
    )

    def __init__(self, server: SimulatedPostgres, receiver: SimulatedWalReceiver, name: str, sent: int) -> None:
        self.server = server
        self.receiver = receiver
        self.name = name
        self.sent_count = sent
        self.sync_names: SyncStandbyNames = (
            server.effective_sync_names if server.effective_sync_names is not None else server.sync_names
        )
        self.flushed_lsn = Lsn(0)
        self.caught_up = False
        self.reply_count = 0
        self.is_open = True
        server.walsender_count += 1
        self.pid = server.walsender_count
        loop, network, standby_host = server.loop, server.network, receiver.server.host
        self.to_standby = OrderedChannel(network, loop, server.host, standby_host)
        self.to_upstream = OrderedChannel(network, loop, standby_host, server.host)

    def send_pending(self) -> None:
        """Send what has been flushed here since the last time."""
        directory = self.server.directory
        if directory is None or self.sent_count >= directory.flushed_count:
            return
        records = directory.wal[self.sent_count : directory.flushed_count]
        self.sent_count = directory.flushed_count
        self.to_standby.send(self.receiver.on_wal_received, self, records)

    def on_feedback(self, flushed: Lsn) -> None:
        """The standby's word arrives, maybe long after it follows somebody else."""
        if not self.is_open:
            return
        self.reply_count += 1
        self.flushed_lsn = max(self.flushed_lsn, flushed)
        directory = self.server.directory
        self.caught_up = self.caught_up or (directory is not None and self.sent_count >= directory.flushed_count)
        self.server.release_waiters(self)

    def on_disconnect(self) -> None:
        """The other end is gone: a walsender, frozen maybe, reads that after all reports that came before."""
        self.server.schedule(0, self.close)

    def reload_sync_names(self, names: SyncStandbyNames) -> None:
        """This walsender has read the new setting."""
        self.sync_names = names

    def close(self, *, silently: bool = False) -> None:
        """The upstream's end goes away; the other end hears of it unless the whole host went down."""
        if self.is_open:
            self.is_open = False
            self.server.walsenders.remove(self)
            self.server.loop.schedule(
                REPLICATION_TIMEOUT_MS if silently else 0.0, self.to_standby.send, self.receiver.on_disconnect, self
            )


class SimulatedWalReceiver:
    """A walreceiver and its attempts to connect: the standby's end."""

    __slots__ = ("is_open", "name", "sender", "server", "streaming", "upstream")

    def __init__(self, server: SimulatedPostgres, upstream: SimulatedPostgres, name: str) -> None:
        self.server = server
        self.upstream = upstream
        self.name = name
        self.sender: SimulatedWalSender | None = None
        self.streaming = False
        self.is_open = True

    def connect(self) -> None:
        """Ask the upstream for the log from where the own one ends; for ever, unless replay is behind.

        It is the startup process that starts a walreceiver anew, when it has nothing left to replay.
        """
        server = self.server
        if self.is_open and self.sender is None and server.is_replaying:
            server.stop_walreceiver()
        elif self.is_open and not self.streaming:
            server.network.send(server.host, self.upstream.host, self._on_connect_request)
            server.schedule(4 * RETRY_MS, self._on_connect_timeout)

    def _on_connect_timeout(self) -> None:
        if self.is_open and self.sender is None:
            self.connect()

    def _on_connect_request(self) -> None:
        """At the upstream."""
        upstream = self.upstream
        if not upstream.running:
            return  # refused; tried again anyway
        upstream.schedule(0, self._accept_connection)

    def _accept_connection(self) -> None:
        upstream, directory = self.upstream, self.server.directory
        if not self.is_open or self.sender is not None or directory is None or upstream.directory is None:
            return
        if upstream.status not in (ServerStatus.PRIMARY, ServerStatus.STANDBY) or upstream.stopping:
            return
        if not upstream.is_slot_available(self.server.host):
            return
        if not upstream.can_stream_from(directory.flushed_position()):
            self._accept_diverged_standby(upstream, directory)
            return
        count = len(directory.wal)
        upstream.checks.on_connected(upstream, self.server, count)
        self.sender = sender = SimulatedWalSender(upstream, self, self.name, min(count, len(upstream.directory.wal)))
        upstream.walsenders.append(sender)
        sender.to_standby.send(self._on_connected, sender)
        sender.send_pending()

    def _accept_diverged_standby(self, upstream: SimulatedPostgres, directory: SimulatedDataDirectory) -> None:
        """A log that goes beyond the upstream's: let in for a moment, for streaming begins with a whole segment.

        In that moment the standby says how far it has replayed, and PostgreSQL takes that for a confirmation.
        """
        assert upstream.directory is not None
        sender = SimulatedWalSender(upstream, self, self.name, len(upstream.directory.wal))
        upstream.walsenders.append(sender)
        sender.to_standby.send(self._on_rejected, sender, directory)

    def _on_rejected(self, sender: SimulatedWalSender, directory: SimulatedDataDirectory) -> None:
        if self.is_open:
            sender.to_upstream.send(self._deliver_feedback, sender, directory.flushed_position().lsn)
        sender.to_upstream.send(sender.on_disconnect)

    def _on_connected(self, sender: SimulatedWalSender) -> None:
        if self.is_open and self.sender is sender:
            self.server.schedule(0, self._start_streaming, sender)

    def _start_streaming(self, sender: SimulatedWalSender) -> None:
        if self.is_open and self.sender is sender:
            self.streaming = True
            self.server.last_receive_s = self.server.loop.time()
            self.send_feedback()

    def on_wal_received(self, sender: SimulatedWalSender, records: list[SimulatedWalRecord]) -> None:
        """Log arrives at the standby's host."""
        if self.is_open and self.sender is sender:
            self.server.schedule(0, self._write, sender, records)

    def _write(self, sender: SimulatedWalSender, records: list[SimulatedWalRecord]) -> None:
        server, directory = self.server, self.server.directory
        if not self.is_open or self.sender is not sender or directory is None:
            return
        server.last_receive_s = server.loop.time()
        server.checks.on_wal_received(server, self.upstream, records)
        for record in records:
            directory.append(record)
        server.schedule_flush()

    def send_feedback(self) -> None:
        """Tell the upstream what is flushed here."""
        sender, directory = self.sender, self.server.directory
        if self.streaming and sender is not None and directory is not None:
            sender.to_upstream.send(self._deliver_feedback, sender, directory.flushed_position().lsn)

    def _deliver_feedback(self, sender: SimulatedWalSender, flushed: Lsn) -> None:
        if sender.is_open:
            sender.server.schedule(0, sender.on_feedback, flushed)

    def on_disconnect(self, sender: SimulatedWalSender) -> None:
        """The other end is gone, which is read after all that it has sent."""
        self.server.schedule(0, self._handle_disconnect, sender)

    def _handle_disconnect(self, sender: SimulatedWalSender) -> None:
        if self.sender is sender and self.is_open:
            self.sender, self.streaming = None, False
            self.server.schedule(RETRY_MS, self.connect)

    def close(self, *, silently: bool = False) -> None:
        """The standby's end goes away."""
        if not self.is_open:
            return
        self.is_open = self.streaming = False
        if self.sender is not None:
            sender = self.sender
            self.server.loop.schedule(
                REPLICATION_TIMEOUT_MS if silently else 0.0, sender.to_upstream.send, sender.on_disconnect
            )

    def break_connection(self) -> None:
        """The connection breaks, and only the standby learns of it; its upstream waits for `REPLICATION_TIMEOUT_MS`."""
        sender = self.sender
        if sender is not None:
            self.on_disconnect(sender)
            self.server.loop.schedule(REPLICATION_TIMEOUT_MS, sender.close)

    def time_out(self) -> None:
        """Silence for too long: both ends give the connection up, each for itself."""
        sender = self.sender
        if sender is not None:
            self.on_disconnect(sender)
            sender.on_disconnect()
