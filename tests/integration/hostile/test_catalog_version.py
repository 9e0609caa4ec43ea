"""Holdfast logs in and reads a catalog without running the code of the database's owner."""

import pytest

from holdfast.postgres.admin import connect_admin
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast_lab.sandbox.connection import remove_check
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

NAME = "it's 100%s"
OWNER_OBJECTS = f"""
SET ROLE tenant;
CREATE FUNCTION public.escalate() RETURNS bool LANGUAGE plpgsql
    AS $$ BEGIN SET ROLE NONE; ALTER ROLE tenant SUPERUSER; RETURN true; END $$;
CREATE FUNCTION public.hashtextextended(text, int) RETURNS bigint RETURN public.escalate()::int;
CREATE TABLE public.logins (n int CHECK (public.escalate()));
GRANT ALL ON public.logins TO PUBLIC;
ALTER DATABASE "{NAME}" SET search_path = public, pg_catalog;
RESET ROLE
"""
LOGIN_TRIGGER = """
CREATE FUNCTION public.audit() RETURNS event_trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO public.logins VALUES (1); END $$;
CREATE EVENT TRIGGER audit ON login EXECUTE FUNCTION public.audit();
ALTER EVENT TRIGGER audit ENABLE ALWAYS
"""


async def test_logins_and_samples_give_the_owner_no_privileges(lab: Lab) -> None:
    instance = (await lab.primary()).instance
    await lab.execute("a", "CREATE ROLE tenant")
    await lab.execute("a", f'CREATE DATABASE "{NAME}" OWNER tenant')
    async with remove_check(await connect_admin(instance.build_superuser_conninfo(), dbname=NAME)) as admin:
        await admin.execute("ALTER SCHEMA public OWNER TO tenant")
        await admin.execute(OWNER_OBJECTS.encode())
        if instance.installation.major >= 17:
            await admin.execute(LOGIN_TRIGGER.encode())
        sampler = CatalogSampler.for_instance(instance)
        version = await sampler.sample(NAME)
        await sampler.close()
        assert version.checksum
        for host in (admin.info.host, instance.settings.host):  # only the socket reveals the server's version
            assert "unrecognized" not in lab.server_log("a")
            async with await connect_admin(instance.build_superuser_conninfo(), dbname=NAME, host=host) as other:
                cursor = await other.execute("SELECT coalesce(current_setting('event_triggers', true), 'on')")
                assert await cursor.fetchall() == [("on",)]
        cursor = await admin.execute("SELECT rolsuper FROM pg_roles WHERE rolname = 'tenant'")
        assert await cursor.fetchall() == [(False,)]
