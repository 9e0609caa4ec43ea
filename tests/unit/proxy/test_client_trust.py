"""The refresh of the context that verifies client certificates."""

import asyncio
import ssl
from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.role_lookup import ClientTrust
from holdfast.proxy.endpoint.client_trust import check_login_certificate
from holdfast.proxy.net.tls import FrontendTlsContext
from tests.support.proxy.simulated_endpoint import HANGS, AgentScript, Script, agents, change_settings, finish
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["agents", "sim"]

BASE, RELOADED, FIRST, SECOND = (FrontendTlsContext(ssl.PROTOCOL_TLS_SERVER) for _ in range(4))
TRUST = ClientTrust(digest="1", pem="certificates")
UNCHANGED = ClientTrust(digest="1")
CHANGED = ClientTrust(digest="2", pem="others")


@pytest.mark.parametrize(
    ("base", "answer", "built", "expected"),
    [
        (BASE, UNCHANGED, SECOND, (FIRST, 0)),
        (BASE, CHANGED, SECOND, (SECOND, 0)),
        (BASE, ClientTrust(digest="2", error="unreadable"), SECOND, (BASE, 0)),
        (BASE, CHANGED, OSError(), (FIRST, 0)),
        (BASE, CHANGED, ConfigurationError("invalid"), (FIRST, 0)),
        (BASE, 401, SECOND, (FIRST, 0)),
        (BASE, HANGS, SECOND, (FIRST, 1000)),
        (RELOADED, UNCHANGED, SECOND, (SECOND, 0)),
        (RELOADED, HANGS, SECOND, (RELOADED, 5000)),
    ],
)
def test_handshake_waits_longer_only_if_no_context_has_the_current_certificate(
    sim: SimulatedProxy,
    agents: AgentScript,
    monkeypatch: pytest.MonkeyPatch,
    base: ssl.SSLContext,
    answer: object,
    built: object,
    expected: object,
) -> None:
    contexts = Script()
    contexts.set(build=[FIRST, built])
    monkeypatch.setattr(asyncio, "to_thread", lambda *call: contexts.play("build"))
    agents.set(n1=[TRUST, answer], n2=[answer])
    cache = sim.endpoint.login_verifier.trust
    assert sim.run(cache.get_context(BASE, sim.proxy.settings, "token")) is BASE
    change_settings(sim, server_tls_cert_file=Path("certificate"))
    assert sim.run(cache.get_context(BASE, sim.proxy.settings, None)) is BASE
    assert sim.run(cache.get_context(BASE, sim.proxy.settings, "token")) is FIRST
    assert finish(sim, cache.get_context(base, sim.proxy.settings, "token")) == expected
    assert agents.path == "/role/trust?known=1"


def test_unreadable_login_certificate_gives_no_finding(tmp_path: Path) -> None:
    (tmp_path / "invalid").write_text("text")
    assert [check_login_certificate(tmp_path / name) for name in ("absent", "invalid")] == [[], []]
