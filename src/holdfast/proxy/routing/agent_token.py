"""The token with which the proxy authenticates to agents."""

from __future__ import annotations

from pathlib import Path

import structlog

from holdfast.core.model.findings import Finding, Severity
from holdfast.system.security.tokens import Tokens

log = structlog.get_logger(__name__)


class AgentToken:
    """The content of ``proxy.agent_token_file``, and whether an agent has rejected it."""

    def __init__(self, path: Path | None = None) -> None:
        """Read the token. Raises `ConfigurationError` if the file is unreadable or empty."""
        self.tokens = Tokens() if path is None else Tokens.from_file(path, "proxy.agent_token_file")
        self._is_rejected = False

    @property
    def headers(self) -> dict[str, str]:
        return self.tokens.headers

    @property
    def findings(self) -> list[Finding]:
        """One finding if the token is missing or was rejected, otherwise none."""
        if self.headers and not self._is_rejected:
            return []
        message = "commit verification and commit_tracking cannot query the agents"
        detail = "An agent rejected the proxy's token." if self.headers else "proxy.agent_token_file is not set."
        hint = "Set proxy.agent_token_file to a copy of the agents' api.read_token_file, and reload the proxy."
        return [Finding("agent_token_invalid", Severity.WARNING, message, detail, hint)]

    def record_response(self, status: int) -> None:
        """Record the HTTP status returned by a route that requires the token."""
        was_rejected = self._is_rejected
        self._is_rejected = status == 401
        if not was_rejected and self._is_rejected:
            self.log_findings()

    def log_findings(self) -> None:
        for finding in self.findings:
            log.error("proxy.misconfigured", error=str(finding))
