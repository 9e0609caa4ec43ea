"""Which rehearsals a voter plans, and the comparison of a standby with its upstream."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from holdfast.agent import rehearsals
from holdfast.agent.rehearsals import LocalServerRehearsals, RehearsalService, build_profile_route
from holdfast.api.rehearsal.scheduler import Rehearsal
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.core.model.server_profile import ServerProfile
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.observation import Observation, PeerState
from holdfast.system.security.tokens import Tokens
from holdfast_lab.sim.host import build_witness_settings
from tests.support.agent.context import FakeAgent, fake, make_record, returning
from tests.support.cli.cluster import build_request
from tests.support.ha import builders as b
from tests.support.ha.builders import N1, N2, N3, N4, observation, polled
from tests.support.simulated_time import in_simulated_time

PROFILE = ServerProfile(1, (), (), {"timezone": "utc"}, (), ("plpgsql",))
SETTINGS = FakeAgent(N2).settings


class Standby:
    """The rehearsals of n2's server. ``calls`` has the checks that they have made."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[tuple[object, ...]] = []
        self.upstream_profile: object = PROFILE.to_json()
        self.used = {"postgis"}
        self.inspector = fake(
            check_start=self._record("start"),
            check_passwords=self._record("passwords"),
            check_slots=self._record("slots"),
            read_profile=returning(lambda key: PROFILE),
            find_used_libraries=self._find_used,
        )
        self.instance = fake(
            settings=SETTINGS.postgres,
            postmaster_pid=7,
            configuration=fake(isolation_hba=None, tls=fake(ca_file="server-ca")),
            disk=fake(call=returning(lambda purpose, function, timeout_ms: function())),
        )
        monkeypatch.setattr(rehearsals, "ServerInspector", lambda instance, try_start: self.inspector)
        monkeypatch.setattr(rehearsals, "create_session", lambda *_: contextlib.nullcontext(fake(get=self._get)))
        configuration = fake(check=self._record("check"), reconfigure=self._record("reconfigure"))
        self.server = LocalServerRehearsals(self.instance, configuration, Tokens("token"))

    def _record(self, name: str) -> Any:
        return returning(lambda *args, **options: self.calls.append((name, *args, *options.items())))

    async def _find_used(self, missing: set[str]) -> list[str]:
        self.calls.append(("libraries", missing))
        return sorted(missing & self.used)

    @contextlib.asynccontextmanager
    async def _get(self, url: str, **options: object) -> AsyncIterator[Any]:
        self.calls.append(("profile",))
        yield fake(read=returning(lambda: self.upstream_profile))

    def plan(self, o: Observation, upstream: str | None = "n1") -> list[Rehearsal]:
        record = None if upstream is None else make_record(replace(N1, node=upstream))
        return list(self.server.plan(o, record, returning(lambda: None)))


@pytest.fixture
def standby(monkeypatch: pytest.MonkeyPatch) -> Standby:
    return Standby(monkeypatch)


START = ("start", SETTINGS.postgres)


@pytest.mark.parametrize(
    ("o", "upstream", "calls"),
    [
        (observation(), "n1", [START, ("passwords",), ("slots", ["n1", "n3"]), ("profile",)]),
        (observation(policy=b.unpromotable("n2")), "n1", [START, ("passwords",), ("profile",)]),
        (observation(), None, [START]),
        (observation(), "n2", [START]),
        (observation(server=b.standby(1, 100)), "n1", [START]),
        (observation(server=b.primary(1, 100)), "n2", [START]),
        (observation(server=b.STOPPED), "n1", []),
    ],
)
@in_simulated_time
async def test_running_server_rehearses_its_start_and_a_streaming_one_its_promotion(
    standby: Standby, o: Observation, upstream: str | None, calls: list[object]
) -> None:
    for rehearsal in standby.plan(o, upstream):
        await rehearsal.attempt(False)
    assert standby.calls == calls


@pytest.mark.parametrize("is_promotable", [False, True])
@pytest.mark.parametrize(
    ("upstream", "difference"),
    [
        (replace(PROFILE, parameters={"timezone": "cet"}), "timezone"),
        (replace(PROFILE, parameters={"timezone": "cet"}, config_version=0), None),
        (replace(PROFILE, parameters={"timezone": "cet"}, config_version=2), None),
        (replace(PROFILE, libraries=("unused",)), None),
        (replace(PROFILE, libraries=("postgis",)), "postgis"),
        (aiohttp.ClientError(), None),
        (OSError(), None),
    ],
)
@in_simulated_time
async def test_settings_matter_on_a_promotable_standby_and_used_libraries_on_any(
    standby: Standby, upstream: ServerProfile | Exception, difference: str | None, is_promotable: bool
) -> None:
    standby.upstream_profile = upstream.to_json() if isinstance(upstream, ServerProfile) else upstream
    comparison = standby.plan(observation(policy=b.unpromotable("n3" if is_promotable else "n2")))[-1]
    fails = difference == "postgis" or (difference is not None and is_promotable)
    with pytest.raises(ConfigurationError, match=difference) if fails else contextlib.nullcontext():
        await comparison.attempt(False)
    assert standby.server.needed_libraries == (["postgis"] if difference == "postgis" else [])
    standby.plan(observation(server=b.primary(2, 100)))
    assert standby.server.needed_libraries == []


@in_simulated_time
async def test_use_of_a_missing_library_is_searched_again_only_if_thorough_or_if_it_was_used(standby: Standby) -> None:
    standby.upstream_profile = replace(PROFILE, libraries=("postgis",)).to_json()
    comparison = standby.plan(observation())[-1]
    for is_used, is_thorough, is_searched in (
        (False, False, True),
        (True, False, False),
        (True, True, True),
        (False, False, True),
        (False, False, False),
    ):
        standby.used = {"postgis"} if is_used else set()
        standby.calls.clear()
        with pytest.raises(ConfigurationError) if is_used and is_searched else contextlib.nullcontext():
            await comparison.attempt(is_thorough)
        assert (("libraries", {"postgis"}) in standby.calls) is is_searched


@in_simulated_time
async def test_changed_settings_are_tried_without_being_applied(standby: Standby) -> None:
    changed = SETTINGS.postgres.model_copy(update={"port": 5433})
    await standby.server._try_start(SETTINGS.postgres)
    await standby.server._try_start(changed)
    assert standby.calls == [("check",), ("reconfigure", changed, ("dry_run", True))]


def plan_voter(
    o: Observation | None, server: LocalServerRehearsals | None, state: NodeState = NodeState.PRIMARY, read: Any = None
) -> list[Rehearsal]:
    """Return what n2, or else a witness, plans for servers and agents. Only n1, n2 and n4 have a record."""
    records = {member.node: replace(make_record(member), state=state) for member in (N1, N2, N4)}
    voter = fake(observation=o, dcs_cache=fake(nodes=records))
    settings = SETTINGS if server else build_witness_settings("n2", b.TIMEOUTS)
    service = RehearsalService(voter, settings, read, FakeAgent().dcs, Tokens("token"), server)
    service._etcd = fake(plan=tuple, find_own_url=str)
    service._boot = fake(plan=lambda url: ())
    return list(service._plan())[1:]


AGENT, LOGIN = (RehearsalKind.AGENT, "n1"), (RehearsalKind.SERVER, "n1")


@pytest.mark.parametrize(
    ("peer", "state", "expected"),
    [
        (polled(N1), NodeState.STOPPED, [AGENT, LOGIN]),
        (polled(N1, status=ServerStatus.STOPPED), NodeState.PRIMARY, [AGENT]),
        (polled(N1, isolation_reason="deposed"), NodeState.PRIMARY, [AGENT]),
        (b.peer(N1, status=ServerStatus.STOPPED), NodeState.PRIMARY, [AGENT, LOGIN]),
        (b.peer(N1), NodeState.STOPPED, [AGENT]),
    ],
)
def test_login_is_rehearsed_where_a_current_report_or_else_the_record_shows_a_server(
    peer: PeerState, state: NodeState, expected: list[object]
) -> None:
    planned = plan_voter(observation(peers={"n1": peer, "n3": polled(N3)}), None, state)
    assert [(rehearsal.kind, rehearsal.target) for rehearsal in planned] == expected
    assert all(rehearsal.is_port_enough for rehearsal in planned)


@pytest.mark.parametrize("o", [None, observation(cluster_state=None), observation(N4)])
def test_process_outside_a_cluster_rehearses_only_its_own_start(o: Observation | None) -> None:
    assert plan_voter(o, None) == []


@in_simulated_time
async def test_node_logs_in_for_replication_unless_it_is_isolated(
    standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    logins: list[object] = []
    log_in = returning(lambda host, port, file, ca_file, replicates: logins.append((host, ca_file, replicates)))
    monkeypatch.setattr(rehearsals, "log_in", log_in)
    for server in (None, standby.server):
        await plan_voter(observation(), server)[1].attempt(False)
    assert logins == [("n1", None, False), ("n1", "server-ca", True)]
    standby.instance.configuration.isolation_hba = ()
    kinds = [rehearsal.kind for rehearsal in plan_voter(observation(), standby.server)]
    assert kinds == [RehearsalKind.AGENT, RehearsalKind.START, *[RehearsalKind.AGREEMENT] * 3]


@in_simulated_time
async def test_start_is_rehearsed_with_the_next_settings_unless_their_file_is_invalid(standby: Standby) -> None:
    def refuse() -> None:
        raise ConfigurationError

    changed = SETTINGS.postgres.model_copy(update={"port": 5433})
    for read in (lambda: SETTINGS.model_copy(update={"postgres": changed}), refuse, None):
        await plan_voter(observation(), standby.server, read=read)[2].attempt(False)
    assert standby.calls == [("start", changed), START, START]


@pytest.mark.parametrize("missing", ["token_file", "read_token_file", "auth_token_file", "replication_password_file"])
def test_next_start_needs_each_configured_file(tmp_path: Path, missing: str) -> None:
    names = ("token_file", "read_token_file", "auth_token_file", "replication_password_file")
    paths = {name: tmp_path / name for name in names}
    for path in paths.values():
        path.write_text("0123456789abcdef0123456789abcdef")
        path.chmod(0o600)
    settings = fake(api=fake(sidecar_file=None, **paths), witness=fake(**paths))
    rehearsals._load_files(settings)
    paths[missing].unlink()
    with pytest.raises(ConfigurationError, match=missing):
        rehearsals._load_files(settings)


@in_simulated_time
async def test_profile_needs_the_cluster_token_and_a_responding_server(standby: Standby) -> None:
    request = build_request("GET", headers={"Authorization": "Bearer token"})
    route = build_profile_route(standby.server)
    assert (route.needs_cluster_token, (await route.handler(request)).status) == (True, 200)
    standby.inspector.read_profile = returning(lambda key: PostgresError())
    assert (await route.handler(request)).status == 503
    assert (await build_profile_route(None).handler(request)).status == 400
