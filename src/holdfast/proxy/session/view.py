"""The read-only view of a session that the stages of the statement path receive."""

from __future__ import annotations

from typing import Protocol

from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.admission_base import SessionUsage
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.inspection import Inspection
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.delivery import Delivery
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.phase import Phase
from holdfast.proxy.session.server_links import ServerLink, ServerLinks


class SessionView(Protocol):
    """A session whose fields cannot be assigned, which mypy enforces. `Session` describes them."""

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
    def exchange(self) -> Exchange: ...

    @property
    def links(self) -> ServerLinks: ...

    @property
    def link(self) -> ServerLink: ...

    @property
    def server(self) -> ServerConnection | None: ...

    @property
    def permits(self) -> Permits: ...

    @property
    def permit(self) -> Permit: ...

    @property
    def usage(self) -> SessionUsage: ...

    @property
    def delivery(self) -> Delivery: ...

    def is_unblocked(self) -> bool: ...

    def get_running_statement(self) -> tuple[bytes, float] | None: ...

    def build_token_content(self, token: bytes) -> bytes: ...
