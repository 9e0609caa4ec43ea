"""What a proxy rehearses, and when it fails."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.core.model.role_lookup import HbaRule, RoleAccess, RoleLookup
from holdfast.proxy import rehearsals
from holdfast.proxy.rehearsals import ProxyRehearsals, connect_without_login
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim
from tests.support.simulated_time import in_simulated_time

__all__ = ["sim"]


def create(sim: SimulatedProxy, **changes: object) -> ProxyRehearsals:
    settings = sim.proxy.settings.model_copy(update={"proxy": sim.proxy.settings.proxy.model_copy(update=changes)})
    return ProxyRehearsals(sim.proxy.routing, sim.proxy.dcs, lambda: settings, lambda: settings)


def test_each_serving_node_is_rehearsed_with_the_tokens_that_the_proxy_has(sim: SimulatedProxy) -> None:
    plan = [r for r in create(sim).plan() if r.kind in (RehearsalKind.AGENT, RehearsalKind.SERVER)]
    assert [(r.target, r.address, r.is_port_enough) for r in plan] == [
        ("n1", ("n1", 80), False),
        ("n1", ("127.0.0.1", 1), True),
        ("n2", ("n2", 80), False),
        ("n2", ("127.0.0.1", 2), True),
    ]
    assert [use.path for use in create(sim)._list_token_uses()] == ["/live"]
    uses = create(sim, agent_token_file=Path("a"), auth_token_file=Path("b"))._list_token_uses()
    assert [(use.path == "/topology", use.receive is None) for use in uses] == [(True, True), (False, False)]
    sim.proxy.routing.cluster_state = None
    assert len(list(create(sim).plan())) == 1


@pytest.mark.parametrize(
    ("caller", "agent_host", "is_refused"),
    [
        ("::ffff:10.0.0.1", "127.0.0.1", False),
        ("11.0.0.1", "127.0.0.1", True),
        ("11.0.0.1", "127.0.0.0", False),
        ("11.0.0.1", "127.0.0.2", False),
        (None, "127.0.0.1", False),
    ],
)
def test_refusal_by_the_hba_rules_is_rehearsed_until_it_ends(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, caller: str | None, agent_host: str, is_refused: bool
) -> None:
    networks = (ip_network("10.0.0.0/8"),)
    rule = HbaRule(line=1, type="host", databases=("all",), users=("all",), networks=networks, method="md5")
    encrypted = rule.model_copy(update={"type": "hostssl", "method": "reject"})
    lookup = RoleLookup(
        secret=None, valid_until_s=None, access=RoleAccess(), hba_rules=(encrypted, rule), caller_address=caller
    )
    record = replace(sim.proxy.routing.list_serving_records()[0], api_url=f"http://{agent_host}:8008")
    monkeypatch.setattr(rehearsals, "plan_agent", lambda *arguments: AsyncMock())
    planner = create(sim)
    planner._examine_rules(record, lookup.model_dump_json())
    added = [r for r in planner.plan() if r.kind is RehearsalKind.SERVER and r.address is None]
    assert len(added) == is_refused
    for rehearsal in added:
        with pytest.raises(ConfigurationError):
            sim.run(asyncio.wait_for(rehearsal.attempt(False), None))
        planner._examine_rules(record, lookup.model_copy(update={"caller_address": "10.0.0.1"}).model_dump_json())
        sim.run(asyncio.wait_for(rehearsal.attempt(False), None))


@pytest.mark.parametrize(
    ("mode", "response", "error"),
    [
        (None, b"", None),
        ("require", b"S", None),
        ("prefer", b"N", None),
        ("require", b"N", ConnectionRefusedError),
        ("require", b"E", None),
        ("require", b"", ConnectionResetError),
    ],
)
@in_simulated_time
async def test_server_must_accept_tls_if_the_mode_requires_it(
    monkeypatch: pytest.MonkeyPatch, mode: str | None, response: bytes, error: type[OSError] | None
) -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(response * 2)
    reader.feed_eof()
    writer = Mock(start_tls=AsyncMock())
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, writer)))
    tls = Mock(mode=mode)
    with nullcontext() if error is None else pytest.raises(error):
        await connect_without_login("n1", 1, tls if mode else None, False)
    contexts = [call.args[0] for call in writer.start_tls.call_args_list]
    assert (contexts, writer.close.called) == ([tls.with_certificate.context] * (response == b"S"), True)


@pytest.mark.parametrize("name", ["agent_token_file", "auth_token_file"])
def test_start_fails_without_a_token_file(sim: SimulatedProxy, tmp_path: Path, name: str) -> None:
    rehearsals._load_files(create(sim, users_file=None)._get_settings())
    with pytest.raises(ConfigurationError, match=name):
        rehearsals._load_files(create(sim, users_file=None, **{name: tmp_path / "missing"})._get_settings())
