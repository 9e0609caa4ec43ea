"""The outcomes of test logins and failed starts on a real server."""

from __future__ import annotations

import contextlib

import psycopg
import pytest

from holdfast.core.model.errors import HoldfastError, RecoveryError
from holdfast.ha.repair_ladder import is_refusal
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live


async def test_damage_is_told_from_settings_and_a_full_connection_limit(lab: Lab) -> None:
    server = await lab.primary("a")
    await lab.execute("a", "CREATE DATABASE shop")
    await lab.execute("a", "ALTER DATABASE shop SET local_preload_libraries = missing")  # its owner may do that
    assert await server.list_databases() == ["postgres", "shop"]
    assert await server.try_login("shop") is None

    ((oid,),) = await lab.execute("a", "SELECT oid FROM pg_database WHERE datname = 'shop'")
    (lab.data_dir("a") / f"base/{oid}/pg_filenode.map").write_bytes(bytes(1024))
    damage = await server.try_login("shop")
    assert damage is not None
    assert "pg_filenode.map" in damage.message
    assert not is_refusal(damage.sqlstate)
    assert await server.try_login("postgres") is None

    sessions = []
    while (limit := await server.try_login("postgres")) is None:
        with contextlib.suppress(psycopg.OperationalError):
            sessions.append(await lab.connect("a"))
    assert "too many clients" in limit.message
    assert is_refusal(limit.sqlstate)


async def test_start_that_fails_on_data_is_told_from_one_that_fails_on_settings(lab: Lab) -> None:
    server = await lab.primary("a")
    await server.stop("fast", 10_000)
    settings = lab.data_dir("a") / "postgresql.auto.conf"
    settings.write_text("ssl = on\nssl_cert_file = 'missing'\n")
    with pytest.raises(HoldfastError, match="certificate") as failure:
        await server.start(standby=True)
    assert not isinstance(failure.value, RecoveryError)

    settings.write_text("")
    control = lab.data_dir("a") / "global/pg_control"
    damaged = bytearray(control.read_bytes())
    damaged[24] ^= 1  # the time of the last update
    control.write_bytes(damaged)
    with pytest.raises(RecoveryError, match="checksum"):
        await server.start(standby=True)
