"""The outcomes of test logins and failed starts on a real server."""

import asyncio
import contextlib
import os
import signal

import psycopg
import pytest

from holdfast.core.model.errors import HoldfastError, PostgresError, RecoveryError
from holdfast.features.monitoring.relation_names import RelationNames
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


async def test_owner_of_a_database_cannot_make_the_server_seem_damaged(lab: Lab) -> None:
    server = await lab.primary("a")
    owner = await lab.connect("a")
    await owner.execute("CREATE ROLE owner CREATEDB; SET SESSION AUTHORIZATION owner")
    await owner.execute("CREATE DATABASE shop")
    await owner.execute("ALTER DATABASE shop SET default_tablespace = missing")
    assert await server.try_login("shop") is None

    await owner.execute("ALTER DATABASE shop SET default_text_search_config = 'postgres.pg_catalog.english'")
    error = await server.try_login("shop")
    assert error is not None
    assert is_refusal(error.sqlstate)
    await lab.until_log("a", "cross-database references")
    assert "invalid value for parameter" not in lab.server_log("a")

    await owner.execute("ALTER DATABASE shop RENAME TO store")
    with pytest.raises(PostgresError, match="does not exist"):
        await server.try_login("shop")

    ((oid,),) = await lab.execute("a", "SELECT oid FROM pg_database WHERE datname = 'store'")
    directory = lab.data_dir("a") / f"base/{oid}"
    for path in (directory / "PG_VERSION", directory):
        path.rename(path.with_name("moved"))
        error = await server.try_login("store")
        assert error is not None
        assert not is_refusal(error.sqlstate)


async def test_no_login_is_left_waiting_for_a_lock(lab: Lab) -> None:
    server = await lab.primary("a")
    await lab.execute("a", "CREATE DATABASE shop")
    for database, statement in (("postgres", "ALTER DATABASE shop RENAME TO store"), ("shop", "LOCK pg_class")):
        async with await lab.connect("a", dbname=database) as holder, holder.transaction(force_rollback=True):
            await holder.execute(statement.encode())
            assert await RelationNames(server.instance).describe([("shop", 1259)]) == {("shop", 1259): "relation 1259"}
            assert await lab.execute("a", "SELECT pid FROM pg_locks WHERE NOT granted") == []
            assert await server.list_databases() == ["postgres"]


async def test_login_whose_backend_dies_is_a_crash_but_no_proof_of_damage(lab: Lab) -> None:
    server = await lab.primary("a")
    await lab.execute("a", "CREATE DATABASE shop")
    holder = await lab.connect("a")
    await holder.execute("BEGIN; ALTER DATABASE shop RENAME TO store")
    login = asyncio.create_task(server.try_login("shop"))
    waiting = "SELECT pid FROM pg_locks WHERE NOT granted"
    await lab.until_rows("a", waiting)
    ((pid,),) = await lab.execute("a", waiting)
    os.kill(pid, signal.SIGKILL)
    error = await login
    assert error is not None
    assert error.is_crash
    assert is_refusal(error.sqlstate)
