"""The administrative connection: a superuser's session in a user's database.

It runs fixed catalog and control statements only. Whatever plans, reads or writes a user's relation needs
`holdfast.postgres.owner_login`. An import contract lists the modules that may use it.
"""

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from psycopg.conninfo import conninfo_to_dict

from holdfast.postgres.login_check import require_unlocked
from holdfast.postgres.session import SUPERUSER_SETTINGS, Connection, SuperuserSession, connect

if TYPE_CHECKING:
    from holdfast.postgres.instance import Instance


async def connect_admin(dsn: str, settings: Mapping[str, str] | None = None, **keywords: Any) -> Connection:
    """Call `connect` with `SUPERUSER_SETTINGS`, which ``settings`` override. Raises psycopg.Error."""
    return await connect(dsn, {**SUPERUSER_SETTINGS, **(settings or {})}, **keywords)


def new_admin_session(instance: Instance, database: str, **options: Any) -> SuperuserSession:
    """Return a session of the agent, which the caller must close. ``options`` go to `Instance.new_session`.

    Its statements fail while the database is locked against logins, as its owner can arrange for any length of time.
    """
    session = instance.new_session(database=database, **options)
    session.before_login = partial(require_unlocked, instance, database)
    return session


def build_admin_session(dsn: str, settings: Mapping[str, str], deadline_ms: int) -> SuperuserSession:
    """Return a session, which the caller must close, for a ``dsn`` that has a host, a port and a database."""
    login = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    return SuperuserSession(
        lambda: login["host"],
        int(login["port"]),
        lambda: login.get("password", ""),
        deadline_ms,
        database=login["dbname"],
        settings=settings,
    )
