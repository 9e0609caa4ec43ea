"""Reloads of the configuration, and the repair of the roles with which the agent and the standbys log in."""

import asyncio
import functools
import pwd
from collections.abc import Awaitable, Callable
from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.server_view import Upstream
from holdfast.core.pgwire.scram import derive_keys
from holdfast.postgres import instance as instance_module
from holdfast.postgres import role_repair
from holdfast.postgres.config import BARRIER, REPLICATION_ROLE, RuntimeConfig
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import AgentAuthenticationError
from tests.support.postgres.files import write_tree
from tests.support.postgres.scripted import Answer, Rows, ScriptedServer
from tests.support.simulated_time import in_simulated_time

RELOAD_STATE = "pg_conf_load_time"
UPSTREAM = Upstream("n2", "n2", 5432)


def now_s() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture(autouse=True)
def reloading(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(instance_module, "_POLL_S", 0.1)
    server.answers[RELOAD_STATE] = lambda: [(server.postmaster.signal.call_count, BARRIER, False)]


@pytest.mark.parametrize(
    ("runtime", "before", "after", "is_applied"),
    [
        (RuntimeConfig(""), (1, BARRIER, False), (1, "", False), True),
        (RuntimeConfig(upstream=UPSTREAM), (1, BARRIER, False), (1, BARRIER, True), True),
        (None, (1, BARRIER, False), (2, BARRIER, False), True),
        (None, (1, "*", False), (2, BARRIER, False), True),
        (None, (1, BARRIER, False), (1, BARRIER, False), False),
        (RuntimeConfig(""), (1, BARRIER, False), (2, "*", False), False),
    ],
)
@in_simulated_time
async def test_reload_is_proved_by_the_new_values_or_else_by_its_time(
    server: ScriptedServer,
    runtime: RuntimeConfig | None,
    before: tuple[object, ...],
    after: tuple[object, ...],
    is_applied: bool,
) -> None:
    instance = server.instance
    server.answers[RELOAD_STATE] = lambda: [before if now_s() < 1 else after]
    (error,) = await asyncio.gather(instance.apply_config(runtime), return_exceptions=True)
    assert (isinstance(error, PostgresError), instance.is_config_applied) == (not is_applied, is_applied)
    assert int(now_s()) == (1 if is_applied else 2)
    assert instance.undone_standby_names == ("*" if "*" in before else None)


@pytest.mark.parametrize("operation", [Instance.apply_config, Instance.reload_hba, Instance.refresh_passfile])
async def test_file_that_cannot_be_written_fails_the_operation_without_a_reload(
    server: ScriptedServer, operation: Callable[[Instance], Awaitable[None]]
) -> None:
    server.instance.runtime = RuntimeConfig(upstream=UPSTREAM)
    write_tree(server.instance.state_dir, {"data/pg_hba.conf/": "", "data.holdfast/upstream.pass/": ""})
    with pytest.raises(PostgresError, match="cannot write"):
        await operation(server.instance)
    assert not server.postmaster.signal.called


@pytest.mark.parametrize(
    ("answer", "error", "waited_s"),
    [([(1,)], PostgresError, 2), (AgentAuthenticationError(), AgentAuthenticationError, 0)],
)
@in_simulated_time
async def test_hba_rules_are_reloaded_until_that_has_succeeded_once(
    server: ScriptedServer, answer: Answer, error: type[Exception], waited_s: int
) -> None:
    working = server.answers[RELOAD_STATE]
    server.set_isolation(["host all all all reject"])
    server.answers[RELOAD_STATE] = answer
    with pytest.raises(error) as raised:
        await server.apply_isolation()
    assert (raised.type, int(now_s())) == (error, waited_s)
    server.answers[RELOAD_STATE] = working
    for _ in range(2):
        await server.apply_isolation()
        assert server.postmaster.signal.call_count == 2


async def test_peers_replace_the_previous_ones_and_keep_the_rules_of_the_operator(server: ScriptedServer) -> None:
    instance = server.instance
    path = instance.layout.data_dir / "pg_hba.conf"
    path.write_text(instance.configuration.render_hba() + "local all all trust\n")
    await instance.allow_peers(["10.0.0.1"])
    server.exited.set()
    await instance.allow_peers(["10.0.0.2"])
    assert "10.0.0.1/32" in path.read_text()
    server.exited.clear()
    for _ in range(2):
        await instance.allow_peers(["10.0.0.2"])
    assert [text in path.read_text() for text in ("10.0.0.1", "10.0.0.2/32", "trust")] == [False, True, True]
    assert server.postmaster.signal.call_count == 2


@pytest.mark.parametrize(("has_upstream", "exists"), [(True, True), (True, False), (False, True)])
async def test_password_file_is_refreshed_only_while_the_standby_may_stream(
    server: ScriptedServer, has_upstream: bool, exists: bool
) -> None:
    path = server.instance.layout.passfile
    server.instance.runtime = RuntimeConfig(upstream=UPSTREAM if has_upstream else None)
    if exists:
        path.touch()
    await server.instance.refresh_passfile()
    assert (path.exists() and "password" in path.read_text()) is (has_upstream and exists)


@pytest.mark.parametrize(
    ("status", "has_socket", "data_dir", "is_unreachable"),
    [
        ("ready", True, None, False),
        ("", False, None, False),
        ("ready", False, None, True),
        ("stopping", True, None, True),
        ("ready", False, ".", False),
        ("ready", False, "global", True),
        ("ready", False, "missing", True),
    ],
)
async def test_adopted_server_is_unreachable_if_no_connection_leads_to_it(
    server: ScriptedServer, status: str, has_socket: bool, data_dir: str | None, is_unreachable: bool
) -> None:
    instance = server.instance
    write_tree(instance.layout.data_dir, {"postmaster.pid": "7" + "\n" * 7 + status})
    instance.configuration.socket = instance.layout.data_dir / ("PG_VERSION" if has_socket else "missing")
    server.answers["data_directory"] = PostgresError() if data_dir is None else [(instance.layout.data_dir / data_dir,)]
    assert not await instance.is_unreachable()
    instance.is_adopted = True
    assert await instance.is_unreachable() is is_unreachable
    instance.has_accepted_connection = True
    assert not await instance.is_unreachable()


SECRET = derive_keys("password", b"salt", 1).to_secret().to_stored()
BOTH = ("postgres", REPLICATION_ROLE)


class Roles:
    """The two roles of a server. The agent can log in as long as ``postgres`` has its password, or by peer."""

    def __init__(self, server: ScriptedServer, changed: tuple[str, ...], failing: tuple[str, ...]) -> None:
        self._server, self.changed, self._failing = server, set(changed), failing
        server.answers |= {"rolpassword": self._read, "to_regrole": [(True,)]}
        for role in BOTH:
            server.answers[f"ALTER ROLE {role} "] = functools.partial(self._alter, role)

    def _read(self, names: list[str]) -> Rows:
        if "postgres" in self.changed and self._server.instance.configuration.agent_user is None:
            raise AgentAuthenticationError
        return [(role, "md5other" if role in self.changed else SECRET, True) for role in BOTH]

    def _alter(self, role: str) -> Rows:
        if role in self._failing:
            raise PostgresError
        self.changed.remove(role)
        return []


@pytest.mark.parametrize(
    ("is_primary", "changed", "failing", "restored", "uses_peer"),
    [
        (True, (), (), (), False),
        (True, BOTH, (), BOTH, False),
        (True, BOTH, BOTH[1:], BOTH[:1], False),
        (True, BOTH, BOTH[:1], None, True),
        (False, BOTH, (), (), True),
        (False, BOTH[1:], (), (), False),
    ],
)
async def test_primary_restores_changed_passwords_and_the_agent_keeps_its_access_meanwhile(
    server: ScriptedServer,
    is_primary: bool,
    changed: tuple[str, ...],
    failing: tuple[str, ...],
    restored: tuple[str, ...] | None,
    uses_peer: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(role_repair, "ITERATIONS", 1)
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: Mock(pw_name="agent"))
    roles = Roles(server, changed, failing)
    (result,) = await asyncio.gather(server.restore_roles(is_primary=is_primary), return_exceptions=True)
    assert isinstance(result, PostgresError) if restored is None else result == restored
    assert roles.changed == set(changed) - set(restored or ())
    assert server.instance.configuration.agent_user == ("agent" if uses_peer else None)
    assert (server.roles.get_keys(REPLICATION_ROLE, "password") is None) is bool(changed)
    assert server.roles.get_keys(REPLICATION_ROLE, "other") is None
