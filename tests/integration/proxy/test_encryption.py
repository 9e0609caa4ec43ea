"""TLS on client and server connections."""

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
import trustme

from holdfast.core.model.errors import ConfigurationError
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast_lab.sandbox.prerequisites import find_server_user
from tests.support.proxy.cluster import Cluster, fetch
from tests.support.proxy.servers import Server

HOST = "127.0.0.1"
IS_ENCRYPTED = "select ssl from pg_stat_ssl where pid = pg_backend_pid()"
A_MEGABYTE = "select repeat('x', 1000000)"


def write_certificate(authority: trustme.CA, directory: Path, name: str, host: str = HOST) -> tuple[Path, Path]:
    """Write a certificate for ``host`` and its key, and return both paths."""
    issued = authority.issue_cert(host)
    certificate, key = directory / f"{name}.pem", directory / f"{name}.key"
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    key.chmod(0o600)
    return certificate, key


@pytest.fixture
def authority(tmp_path: Path) -> trustme.CA:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "authority.pem")
    return authority


@pytest.fixture
def tls_settings(authority: trustme.CA, tmp_path: Path) -> dict[str, Any]:
    """Return the settings for the proxy's certificate."""
    certificate, key = write_certificate(authority, tmp_path, "proxy")
    return {"tls_cert_file": certificate, "tls_key_file": key}


@pytest.fixture
def tls_server(shared_primary: Server, authority: trustme.CA) -> Iterator[Server]:
    """Provide the shared primary with TLS enabled."""
    certificate, key = write_certificate(authority, shared_primary.home, "server")
    if (user := find_server_user()) is not None:
        shutil.chown(key, user)
    shared_primary.query(f"alter system set ssl_cert_file = '{certificate}'")
    shared_primary.query(f"alter system set ssl_key_file = '{key}'")
    set_ssl(shared_primary, "on")
    yield shared_primary
    set_ssl(shared_primary, "off")


def set_ssl(server: Server, ssl: str) -> None:
    server.query(f"alter system set ssl = {ssl}")
    server.query("select pg_reload_conf()")
    server.wait_for(f"select current_setting('ssl') = '{ssl}'")


@pytest.mark.live
@pytest.mark.parametrize("mode", ["prefer", "require", "verify-ca", "verify-full"])
async def test_server_connection_uses_tls(cluster: Cluster, tls_server: Server, tmp_path: Path, mode: str) -> None:
    await cluster.serve(tls_server, 1)
    await cluster.start(server_tls_mode=mode, server_tls_ca_file=tmp_path / "authority.pem")
    async with await cluster.connect() as client:
        assert await fetch(client, IS_ENCRYPTED)
        assert len(await fetch(client, A_MEGABYTE)) == 1_000_000
        sleeping = asyncio.create_task(fetch(client, "select pg_sleep(60)"))
        where = "query = 'select pg_sleep(60)' and state = 'active'"
        await asyncio.to_thread(tls_server.wait_for, f"select exists (select from pg_stat_activity where {where})")
        await client.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await sleeping


@pytest.mark.live
async def test_server_certificate_from_unknown_ca_is_rejected(
    cluster: Cluster, tls_server: Server, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    await cluster.serve(tls_server, 1)
    await cluster.start(server_tls_mode="verify-ca", server_tls_ca_file=tmp_path / "other.pem", hold_timeout_ms=300)
    with pytest.raises(psycopg.OperationalError, match="no primary could be reached"):
        await cluster.connect()
    assert "certificate verify failed" in capsys.readouterr().out


@pytest.mark.live
async def test_server_without_tls_is_used_unless_tls_is_required(
    cluster: Cluster, shared_primary: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(server_tls_mode="prefer", hold_timeout_ms=300)
    async with await cluster.connect() as client:
        assert not await fetch(client, IS_ENCRYPTED)
    proxy.configure(cluster.settings(server_tls_mode="require", hold_timeout_ms=300))
    async with await cluster.connect() as client:
        with pytest.raises(psycopg.OperationalError, match="no primary could be reached"):
            await fetch(client, "select 1")
    assert "proxy.server_tls_mode" in capsys.readouterr().out


@pytest.mark.live
async def test_requiring_server_tls_replaces_unencrypted_connections(cluster: Cluster, tls_server: Server) -> None:
    await cluster.serve(tls_server, 1)
    proxy = await cluster.start(pool_mode="transaction")
    async with await cluster.connect() as client:
        assert not await fetch(client, IS_ENCRYPTED)
        proxy.configure(cluster.settings(pool_mode="transaction", server_tls_mode="require"))
        assert await fetch(client, IS_ENCRYPTED)


@pytest.mark.live
async def test_unencrypted_client_is_rejected_if_tls_is_required(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any]
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(**tls_settings, tls_mode="require")
    with pytest.raises(psycopg.OperationalError, match="must be encrypted"):
        await cluster.connect(sslmode="disable")
    async with await cluster.connect(sslmode="require") as client:
        assert await fetch(client, "select 1") == 1


@pytest.mark.live
async def test_verify_ca_requires_trusted_client_certificate(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any], authority: trustme.CA, tmp_path: Path
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(**tls_settings, tls_mode="verify-ca", tls_ca_file=tmp_path / "authority.pem")
    for files in (None, write_certificate(trustme.CA(), tmp_path, "untrusted")):
        own: dict[str, Any] = {"sslcert": str(files[0]), "sslkey": str(files[1])} if files is not None else {}
        with pytest.raises(psycopg.OperationalError):
            await cluster.connect(sslmode="require", **own)
    certificate, key = write_certificate(authority, tmp_path, "client")
    async with await cluster.connect(sslmode="require", sslcert=str(certificate), sslkey=str(key)) as client:
        assert await fetch(client, "select 1") == 1


@pytest.mark.live
async def test_certificate_is_reloaded_without_restart(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any], tmp_path: Path
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(**tls_settings)
    newer = trustme.CA()
    newer.cert_pem.write_to_path(tmp_path / "newer.pem")
    wanted: dict[str, Any] = {"sslmode": "verify-full", "sslrootcert": str(tmp_path / "newer.pem")}
    async with await cluster.connect(sslmode="require") as former:
        with pytest.raises(psycopg.OperationalError):
            await cluster.connect(**wanted)
        write_certificate(newer, tmp_path, "proxy")
        assert proxy.configure(cluster.settings(**tls_settings)) == []
        async with await cluster.connect(**wanted) as client:
            assert await fetch(client, "select 1") == 1
        assert await fetch(former, "select 2") == 2


@pytest.mark.live
async def test_certificate_is_selected_by_sni(
    cluster: Cluster, shared_primary: Server, tls_settings: dict[str, Any], authority: trustme.CA, tmp_path: Path
) -> None:
    by_name = {}
    for host in ("db.example", "*.apps.example"):
        certificate, key = write_certificate(authority, tmp_path, host.lstrip("*."), host)
        by_name[host] = {"cert_file": certificate, "key_file": key}
    await cluster.serve(shared_primary, 1)
    ours = tmp_path / "authority.pem"
    settings: dict[str, Any] = {
        **tls_settings,
        "tls_sni_certificates": by_name,
        "tls_mode": "verify-ca",
        "tls_ca_file": ours,
    }
    proxy = await cluster.start(**settings)
    certificate, key = write_certificate(authority, tmp_path, "client")
    seen: dict[str, Any] = {"sslmode": "verify-full", "sslrootcert": str(ours), "channel_binding": "require"}
    seen |= {"hostaddr": HOST, "sslcert": str(certificate), "sslkey": str(key)}
    for host in ("db.example", "DB.example", "one.apps.example", HOST):
        async with await cluster.connect(host=host, **seen) as client:
            assert await fetch(client, "select 1") == 1
    for host in ("other.example", "apps.example", "one.two.apps.example"):
        with pytest.raises(psycopg.OperationalError, match="does not match host name"):
            await cluster.connect(host=host, **seen)
    with pytest.raises(psycopg.OperationalError):
        await cluster.connect(host="db.example", **{**seen, "sslcert": "", "sslkey": ""})
    by_name["db.example"]["key_file"].unlink()
    with pytest.raises(ConfigurationError, match=r"proxy\.tls_sni_certificates\.db\.example: .*No such file"):
        proxy.configure(cluster.settings(**settings))


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"tls_sni_certificates": {"db.example": {"cert_file": "a", "key_file": "b"}}}, "tls_cert_file"),
        ({"tls_mode": "require"}, "tls_cert_file"),
        ({"server_tls_mode": "verify-full"}, "server_tls_ca_file"),
        ({"server_tls_mode": "verify-ca", "server_tls_ca_file": "/nowhere"}, "/nowhere"),
    ],
)
async def test_incomplete_tls_settings_name_missing_item(
    cluster: Cluster, settings: dict[str, Any], named: str
) -> None:
    with pytest.raises(ConfigurationError, match=named):
        Proxy(cluster.settings(**settings), cluster.dcs, UserRegistry.parse(""))
