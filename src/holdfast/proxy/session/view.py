"""The read-only view of a session that the stages of the statement path receive."""

from __future__ import annotations

from typing import Protocol

from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.admission_base import SessionUsage
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.endpoint.holds import ServerRequester
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import PoolKey
from holdfast.proxy.protocol.activity import UnverifiedStatements
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.inspection import Inspection
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import ResponseQueue
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.transaction_record import TransactionRecord
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session.attempt import Attempt
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.phase import Phase


class SessionView(ServerRequester, Protocol):
    """A session whose fields cannot be assigned, which mypy enforces. `SessionBase` describes them."""

    @property
    def phase(self) -> Phase: ...

    @property
    def inspection(self) -> Inspection | None: ...

    @property
    def endpoint(self) -> Endpoint: ...

    @property
    def login(self) -> StartupMessage: ...

    @property
    def client(self) -> ClientConnection: ...

    @property
    def client_parser(self) -> FrameDecoder: ...

    @property
    def is_client_backlogged(self) -> bool: ...

    @property
    def pool_key(self) -> PoolKey: ...

    @property
    def pool_handle(self) -> PoolHandle | None: ...

    @property
    def routed(self) -> RoutedWork | None: ...

    @property
    def permit(self) -> Permit: ...

    @property
    def usage(self) -> SessionUsage: ...

    @property
    def state(self) -> SessionState: ...

    @property
    def catalog(self) -> CatalogCache: ...

    @property
    def activity(self) -> UnverifiedStatements: ...

    @property
    def requests(self) -> RequestTracker: ...

    @property
    def replies(self) -> ResponseTracker: ...

    @property
    def response_queue(self) -> ResponseQueue: ...

    @property
    def fast_batch(self) -> FastBatch: ...

    @property
    def attempt(self) -> Attempt: ...

    @property
    def record(self) -> TransactionRecord | None: ...

    @property
    def sent_s(self) -> float: ...

    def is_unblocked(self) -> bool: ...

    def get_running_statement(self) -> tuple[bytes, float] | None: ...

    def build_token_content(self, token: bytes) -> bytes: ...
