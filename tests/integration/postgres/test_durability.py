"""Settings and replication clients that weaken durability have no effect or are reported."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Severity
from holdfast.postgres import durability
from holdfast.postgres.config import REPLICATION_ROLE, ConfigWriter
from holdfast.postgres.server import Server
from tests.support.postgres.lab import DEADLINE_S, PASSWORD, Lab

pytestmark = pytest.mark.live

WEAK = {"synchronous_commit": "local", "fsync": "off", "full_page_writes": "off"}


async def inspect(server: Server) -> dict[str, Severity]:
    await server.durability.inspect(scan_functions=True)
    return {finding.message: finding.severity for finding in await server.durability.inspect(scan_functions=True)}


async def alter_system(lab: Lab, node: str, settings: dict[str, str]) -> None:
    for name, value in {**settings, "work_mem": "77MB"}.items():
        await lab.execute(node, f"ALTER SYSTEM SET {name} = '{value}'")
    await lab.execute(node, "SELECT pg_reload_conf()")
    await lab.until_rows(node, "SELECT 1 WHERE current_setting('work_mem') = '77MB'")


async def test_alter_system_cannot_weaken_durability_even_briefly(lab: Lab) -> None:
    primary = await lab.primary()
    await alter_system(lab, "a", WEAK)
    for name in WEAK:
        assert await lab.execute("a", f"SHOW {name}") == [("on",)]
    assert await inspect(primary) == {}


async def test_weak_settings_raise_alarms_on_postmasters_without_pinned_options(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ConfigWriter, "build_pinned_options", lambda self: [])
    primary = await lab.primary()
    monkeypatch.setattr(ConfigWriter, "build_pinned_options", lambda self: ["-F", "-c", "synchronous_commit=off"])
    standby, member = await lab.standby("b")
    expected = ("fsync is set to 'off'", "synchronous_commit is set to 'off'")
    assert await inspect(standby) == dict.fromkeys(expected, Severity.ALARM)
    await primary.set_quorum(Quorum(frozenset({member}), 1))
    await lab.until_rows("a", "SELECT 1 FROM pg_stat_replication WHERE sync_priority > 0")
    assert await inspect(primary) == {}
    weak = {**WEAK, "synchronous_standby_names": ""}
    await alter_system(lab, "a", weak)
    assert await inspect(primary) == {f"{name} is set to '{value}'": Severity.ALARM for name, value in weak.items()}
    await primary.instance.update_config()
    assert await inspect(primary) == {}


async def test_emptied_standby_names_are_reported_once_even_if_undone_before_the_check(lab: Lab) -> None:
    primary = await lab.primary(quorum=None)
    assert await inspect(primary) == {}
    await primary.set_quorum(NO_QUORUM)
    await primary.set_quorum(None)
    assert await primary.durability.inspect(scan_functions=False) == []
    await alter_system(lab, "a", {"synchronous_standby_names": ""})
    await primary.set_quorum(None)
    messages: list[str] = []
    async with asyncio.timeout(DEADLINE_S):  # the logging collector may be behind
        while not messages:
            messages = [finding.message for finding in await primary.durability.inspect(scan_functions=False)]
    assert messages == ["synchronous_standby_names is set to ''"]
    assert await inspect(primary) == {}


async def test_follow_undoes_upstream_that_alter_system_has_overridden(lab: Lab) -> None:
    await lab.primary()
    standby, member = await lab.standby("b")
    await alter_system(lab, "b", {"primary_conninfo": ""})
    await standby.follow(lab.upstream("a"), member)
    assert await lab.execute("b", "SHOW primary_conninfo") != [("",)]


async def test_opt_outs_in_catalogs_are_warnings_unless_they_apply_to_all_sessions(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute(
        "a",
        """CREATE ROLE batch; CREATE ROLE careful;
        ALTER ROLE careful SET synchronous_commit = remote_apply;
        ALTER ROLE batch SET synchronous_commit = false;
        ALTER ROLE careful IN DATABASE postgres SET synchronous_commit = remote_write;
        ALTER DATABASE postgres SET synchronous_commit = 'LOCAL';
        ALTER ROLE ALL SET synchronous_commit = off;
        CREATE FUNCTION f() RETURNS int SET synchronous_commit = off RETURN 1;
        CREATE FUNCTION g() RETURNS text RETURN set_config('client_min_messages', 'error', true);
        CREATE UNLOGGED TABLE cache (n int)""",
    )
    assert await inspect(primary) == {
        "synchronous_commit=off is the default for all roles": Severity.ALARM,
        "synchronous_commit=LOCAL is the default for all roles in database postgres": Severity.WARNING,
        "synchronous_commit=false is the default for role batch": Severity.WARNING,
        "synchronous_commit=remote_write is the default for role careful in database postgres": Severity.WARNING,
        'functions in database "postgres" lower synchronous_commit': Severity.WARNING,
        'functions in database "postgres" can suppress the warning about a cancelled commit': Severity.WARNING,
        'database "postgres" has unlogged tables': Severity.WARNING,
    }
    await lab.execute("a", "CREATE UNLOGGED TABLE newer (n int); REVOKE CONNECT ON DATABASE postgres FROM PUBLIC")
    assert (await primary.durability.check_unlogged()).names == ("postgres.public.cache", "postgres.public.newer")


async def test_pg_receivewal_under_name_of_synchronous_standby_raises_alarm(lab: Lab, tmp_path: Path) -> None:
    member = Member("b", "0000000b")
    primary = await lab.primary(quorum=Quorum(frozenset({member}), 1))
    address = f"host=127.0.0.1 port={lab.upstream('a').port} user={REPLICATION_ROLE}"
    receiver = await asyncio.create_subprocess_exec(
        *(lab.installation.bin_dir / "pg_receivewal", "--synchronous", "-D", tmp_path, "-d", address),
        env={"PGPASSWORD": PASSWORD, "PGAPPNAME": member.application_name},
    )
    try:
        await lab.until_rows("a", "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum'")
        message = f'a replication client at 127.0.0.1 uses the name of synchronous standby "{member.application_name}"'
        assert await inspect(primary) == {message: Severity.ALARM}
        progress = await primary.commit_waits.sample()
        assert (progress.quorum_lsn, progress.is_quorum_bypassed) == (0, True)
    finally:
        receiver.kill()
        await receiver.wait()


@pytest.mark.extended
async def test_databases_count_as_new_until_the_last_one_is_scanned(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", "CREATE DATABASE earlier")
    await lab.execute("a", "CREATE UNLOGGED TABLE t ()")
    for expected in ((0, True), (1, False), (1, False)):
        findings = await primary.durability.inspect(scan_functions=False)
        assert (len(findings), primary.durability.has_new_databases) == expected


async def test_failed_scan_does_not_hide_unlogged_tables(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", "CREATE DATABASE without")
    await lab.execute("a", "CREATE UNLOGGED TABLE t ()")
    with patch.object(durability, "FIRST_UNLOGGED_QUERY", "SELECT 1 / 0"):
        assert await inspect(primary) == {'database "postgres" has unlogged tables': Severity.WARNING}
        assert not primary.durability.has_new_databases
        await lab.execute("a", "CREATE DATABASE later")
        with patch.object(durability, "_UNLOGGED_FILES_QUERY", "SELECT %s, 1 / 0"), pytest.raises(PostgresError):
            await primary.durability.inspect(scan_functions=False)
        assert primary.durability.has_new_databases
