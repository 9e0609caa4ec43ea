"""The server's environment variables, locale and listening addresses."""

import asyncio
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import HealthChecks
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import run_executable
from holdfast.postgres.server import Server
from holdfast.postgres.session import connect
from holdfast.system.commands import run_command
from tests.support.ha.builders import TIMEOUTS, observation
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = pytest.mark.live

DATABASE_LOCALES = "SELECT DISTINCT datcollate, pg_encoding_to_char(encoding) FROM pg_database"


@pytest.fixture
async def empty_lab(installation: Installation) -> AsyncIterator[Lab]:
    """Provide a lab without a template, whose servers are created by initdb and by cloning."""
    lab = Lab(installation)
    yield lab
    await lab.close()


async def list_codes(server: Server) -> list[str]:
    checks = HealthChecks(TIMEOUTS, Thresholds())
    return [finding.code for finding in checks.check_server(0, observation(), await server.sample_health())]


async def test_server_and_programs_inherit_only_harmless_variables(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    for_all = {"WALG_S3_PREFIX", "LDAPTLS_CACERT", "LD_LIBRARY_PATH", "KRB5_CONFIG"}
    for_server = {"PGBACKREST_STANZA", "PGHOST", "AWS_PROFILE", "https_proxy"}
    names = for_all | for_server | {"NOTIFY_SOCKET", "WATCHDOG_USEC", "HOLDFAST_SECRET", "PGPASSWORD"}
    for name in names:
        monkeypatch.setenv(name, "/nonexistent")
    monkeypatch.delenv("HOME", raising=False)
    await lab.primary()
    await lab.standby("b")
    await lab.execute("a", "CREATE TABLE names (name text); COPY names FROM PROGRAM 'env | grep -o ^[A-Za-z0-9_]*'")
    received = {name for (name,) in await lab.execute("a", "TABLE names")}
    assert received & names == for_all | for_server
    assert "HOME" in received
    lines = (await run_executable(["env"], None)).stdout.splitlines()
    assert {line.partition("=")[0] for line in lines} & names == for_all
    hook = await run_command(["sh", "-c", 'test -n "$HOLDFAST_SECRET" -a -z "$NOTIFY_SOCKET"'], {}, 60, 1000)
    assert hook.ok


async def test_server_listens_on_every_listed_address_or_does_not_start(lab: Lab) -> None:
    addresses = ("127.0.0.1", "127.0.0.2")
    server = await lab.primary(host="192.0.2.1", listen_addresses=addresses)
    for address in addresses:
        connection = await connect(host=address, port=server.instance.settings.port, user="postgres", password=PASSWORD)
        await connection.close()
    with pytest.raises(HostEnvironmentError, match=r"listen_addresses = '192\.0\.2\.1'"):
        await lab.primary("b", listen_addresses=("127.0.0.1", "192.0.2.1"))


async def test_missing_locale_of_a_database_is_reported(lab: Lab) -> None:
    server = await lab.primary()
    assert await list_codes(server) == []
    await lab.execute("a", "UPDATE pg_database SET datctype = 'xx_XX.UTF-8' WHERE datname = 'template1'")
    assert await list_codes(server) == ["locale_missing"]


@pytest.mark.extended
@pytest.mark.skipif(not Path("/usr/share/i18n/locales/de_DE").exists(), reason="the locale sources are not installed")
async def test_new_cluster_has_the_locale_of_its_host(empty_lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    lab = empty_lab
    locale = lab.root / "de_DE.UTF-8"
    await asyncio.to_thread(
        subprocess.run, ["localedef", "-i", "de_DE", "-f", "UTF-8", str(locale)], check=True, umask=0o022
    )
    monkeypatch.setenv("LOCPATH", str(lab.root))
    monkeypatch.setenv("LC_ALL", locale.name)
    monkeypatch.setenv("TZ", "Asia/Kathmandu")
    primary = await lab.primary()
    standby, _ = await lab.standby("b")
    assert await lab.execute("b", DATABASE_LOCALES) == [(locale.name, "UTF8")]
    assert await lab.execute("b", "SELECT 'ä' < 'B', current_setting('TimeZone')") == [(True, "Asia/Kathmandu")]
    assert await list_codes(primary) == []
    if lab.installation.major >= 15:
        await lab.execute("a", "UPDATE pg_database SET datcollversion = '2.17' WHERE datname = 'template1'")
        assert await list_codes(primary) == ["collation_version_mismatch"]

    await standby.stop("fast", 60_000)
    shutil.rmtree(locale)
    with pytest.raises(HostEnvironmentError, match=r"de_DE.*locale of the cluster is not installed"):
        await standby.start(standby=True)


@pytest.mark.extended
async def test_initdb_options_apply_or_are_refused(empty_lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LANG", "xx_XX.UTF-8")
    with pytest.raises(ConfigurationError, match=r"yy_YY.*postgres\.initdb_options"):
        await empty_lab.primary(initdb_options=("--locale=yy_YY",))
    await empty_lab.primary(
        initdb_options=("--lc-ctype=C", "--lc-collate=C", "--encoding=LATIN1", "--no-data-checksums")
    )
    assert await empty_lab.execute("a", DATABASE_LOCALES) == [("C", "LATIN1")]
    assert await empty_lab.execute("a", "SHOW data_checksums") == [("off",)]


async def read_sizes(lab: Lab, node: str) -> list[str]:
    connection = await lab.connect(node)
    query = "SELECT current_setting(unnest('{shared_buffers,work_mem,max_worker_processes}'::text[]))"
    return [value for (value,) in await (await connection.execute(query)).fetchall()]


async def test_each_server_of_a_new_cluster_is_sized_for_its_present_host(empty_lab: Lab) -> None:
    lab = empty_lab
    primary = await lab.primary(memory_bytes=2**30, parameters={"work_mem": "7MB"})
    await lab.standby("b", memory_bytes=2**27, wal_volume_bytes=2**28, parameters={})
    assert await read_sizes(lab, "a") == ["256MB", "7MB", "32"]
    assert await read_sizes(lab, "b") == ["32MB", "4MB", "32"]
    await primary.stop("fast", 30_000)
    shrunk = lab.server("a", memory_bytes=2**28, parameters={})
    await shrunk.start(standby=False)
    await lab.until(shrunk, lambda view: view.status is ServerStatus.PRIMARY)
    assert await read_sizes(lab, "a") == ["64MB", "4MB", "32"]


async def test_existing_cluster_is_sized_only_on_request(lab: Lab) -> None:
    await lab.primary(memory_bytes=2**28, parameters={})
    await lab.standby("b", memory_bytes=2**28, parameters={"holdfast.sizing": "on"})
    assert await read_sizes(lab, "a") == ["128MB", "4MB", "8"]
    assert await read_sizes(lab, "b") == ["64MB", "4MB", "32"]
