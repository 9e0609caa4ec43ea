"""The checks before an import, and those that a cutover repeats. They change nothing, and raise `HoldfastError`."""

from contextlib import aclosing
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.session_options import LOGIN_GROUP
from holdfast.features.upgrade.importing import objects, rules
from holdfast.features.upgrade.importing.source import Source, SourceSession, read_defaults
from holdfast.features.upgrade.importing.types import ImportCheck, ImportState, SharedObjects
from holdfast.features.upgrade.inspection import LOCALES_QUERY, read_installation
from holdfast.features.upgrade.rules import check_installation
from holdfast.features.upgrade.session import Rows, Session, check_keyless_tables
from holdfast.features.upgrade.types import DatabaseFacts, Locale, Refusal
from holdfast.features.upgrade.untrusted_code import FOREIGN_CODE
from holdfast.postgres.session import DATABASE, NoResponseError
from holdfast.postgres.subscription_trigger import HAS_TRIGGER_QUERY, PROTECTED_DATABASES_QUERY

_TEMPLATE: Final = "template1"
_SAFE_DUMP_MINORS: Final = {14: 19, 15: 14, 16: 10, 17: 6}
"""In earlier releases, a line break in an object's name injects statements into a dump (CVE-2025-8715)."""
RESULT_SETTINGS: Final = ("timezone", "datestyle", "intervalstyle", "search_path", "default_text_search_config")
"""The parameters on which the results of an application's queries usually depend."""


async def check_import(state: ImportState, cluster: Session) -> ImportCheck:
    """Find what prevents the import and what it leaves out, and complete ``state``."""
    check = ImportCheck()
    keywords = conninfo_to_dict(state.conninfo)
    async with aclosing(SourceSession(state.conninfo, str(keywords["dbname"]))) as entry:
        state.system_identifier = await entry.read_system_identifier()
        state.databases, idle = await survey_databases(state, entry, check)
    check.databases = list(state.databases)
    if not state.databases:
        check.refusals.append(Refusal("the source has no database to import", "check its address and --exclude"))
    if not idle:
        fix = "create an empty database, and name it in the URI and with --exclude"
        check.refusals.append(Refusal("the cutover needs a session in a database that is not imported", fix))
        return check
    state.control_database = idle[0]
    if keywords["sslmode"] != "verify-full":
        check.notices.append(f"sslmode={keywords['sslmode']} does not verify the name of the source")
    await _check_cluster(cluster, check)
    async with aclosing(Source(state)) as source:
        await _check_servers(source, cluster, check)
        await _check_names(await read_carried(source, cluster, check), cluster, check)
        for session in source.sessions.values():
            await _check_database(session, cluster, check)
            await check_extension_tables(state, session, check)
    for name in state.excluded:
        if _describe_exclusion(name) not in check.notices:
            check.refusals.append(Refusal(f"--exclude {name} matches no database or table of an extension", "omit it"))
    return check


def _describe_exclusion(name: str) -> str:
    return f"the contents of {name} are not carried (--exclude)"


async def survey_databases(
    state: ImportState, entry: SourceSession, check: ImportCheck
) -> tuple[dict[str, int], list[str]]:
    """Return the OIDs of the databases that must be imported, and the others in which a session is possible."""
    imported = {}
    idle = []
    for name, oid, *_ in await entry.fetch(objects.DATABASES):
        if name in state.databases:
            imported[name] = oid
        elif name in state.excluded:
            check.notices.append(_describe_exclusion(name))
            idle += [name] if name == entry.database else []
        elif name in rules.PROVIDER_DATABASES:
            check.notices.append(f"database {name} belongs to the provider, and is not carried")
        else:
            async with aclosing(SourceSession(state.conninfo, name)) as session:
                try:
                    has_objects = await session.fetch_value(objects.HAS_OBJECTS)
                except NoResponseError as error:
                    check.refusals.append(Refusal(str(error), f"admit the role, or give --exclude {name}"))
                    continue
                if name in (DATABASE, _TEMPLATE) and not has_objects:
                    await check_extension_tables(state, session, check)
                    check.notices.append(f"database {name} has no relations or functions, and is not carried")
                    idle.append(name)
                elif name == _TEMPLATE:
                    check.refusals.append(Refusal(f"{name} has objects", f"give --exclude {name} to leave them"))
                else:
                    imported[name] = oid
    return imported, idle


async def check_extension_tables(state: ImportState, session: SourceSession, check: ImportCheck) -> None:
    """Refuse users' rows in tables of extensions. They can be commands for a superuser, as the jobs of pg_cron are."""
    for extension, table, oid, name_parts, condition, is_hidden in await session.fetch(objects.EXTENSION_TABLES):
        name = f"{session.database}.{table}"
        if name in state.excluded:
            check.notices.append(_describe_exclusion(name))
        elif is_hidden or await session.has_rows(oid, tuple(name_parts), condition):
            fix = f"give --exclude {name}, and add them after the cutover"
            check.refusals.append(Refusal(f"the rows in table {name} of extension {extension} cannot be carried", fix))


async def read_major(session: Session) -> int:
    return (await session.connect()).info.server_version // 10000


async def read_carried(source: Source, cluster: Session, check: ImportCheck) -> SharedObjects:
    """Return the roles, settings and databases as the cluster will have them."""
    contexts: dict[str, str] = dict(await cluster.fetch("SELECT lower(name), context FROM pg_settings"))
    carried, notices = rules.select_carried(await source.read_shared(), await read_major(cluster), contexts)
    check.notices += notices
    return carried


async def _check_cluster(cluster: Session, check: ImportCheck) -> None:
    major, minor = divmod((await cluster.connect()).info.server_version, 10000)
    if minor < (safe := _SAFE_DUMP_MINORS.get(major, 0)):
        problem = f"pg_dump {major}.{minor} lets the source's roles run statements as the cluster's superuser"
        check.refusals.append(Refusal(problem, f"update the cluster to {major}.{safe} or later"))
    for name in await cluster.fetch_column(PROTECTED_DATABASES_QUERY):
        async with aclosing(Session(cluster.dsn, name, objects.NAME)) as session:
            if not await session.fetch(HAS_TRIGGER_QUERY):
                problem = f"the cluster's database {name} lacks the subscription trigger"
                check.refusals.append(Refusal(problem, "run `holdfast apply --subscription-trigger`"))


async def _check_servers(source: Source, cluster: Session, check: ImportCheck) -> None:
    control = source.control
    check.refusals += (Refusal(*row) for row in await control.fetch(objects.SERVER_REFUSALS))
    check.notices += await control.fetch_column(objects.SERVER_NOTICES)
    if (major := await read_major(control)) > await read_major(cluster):
        check.refusals.append(Refusal(f"the source's version {major} is newer than the cluster's", "upgrade first"))
    if await control.fetch_value("SELECT to_regclass('pg_catalog.pg_parameter_acl')"):
        for name in await control.fetch_column("SELECT parname FROM pg_parameter_acl"):
            check.notices.append(f"privileges on parameter {name} are not carried")
    for name, value, used in await control.fetch(objects.SOURCE_CAPACITY):
        if value < (needed := used + len(source.sessions)):
            check.refusals.append(Refusal(f"the source's {name} = {value} is too low", f"raise it to {needed}"))
    for name, value, used in await cluster.fetch(objects.TARGET_CAPACITY):
        if value < (needed := used + len(source.sessions)):
            fix = f"run `holdfast config set {name}={needed}` and `holdfast restart --rolling`"
            check.refusals.append(Refusal(f"the cluster's {name} = {value} is too low", fix))
    for name in await cluster.fetch_column("SELECT pubname FROM pg_publication WHERE puballtables"):
        problem = f"the cluster's publication {name} would include the table with the source's password"
        check.refusals.append(Refusal(problem, "recreate it with a list of tables"))
    check.notices.append("the source's HBA rules and server parameters are not carried")
    names = (*RESULT_SETTINGS, "default_transaction_isolation", "standard_conforming_strings")
    theirs = await read_defaults(control, *names)
    ours = await read_defaults(cluster, *names)
    for name in rules.list_differences(theirs, ours):
        check.notices.append(f"{name} is {theirs[name]} in the source, but {ours[name]} in the cluster")


async def _check_names(shared: SharedObjects, cluster: Session, check: ImportCheck) -> None:
    roles = [role.name for role in shared.roles]
    for kind, names, query in (
        ("role", roles, f"SELECT rolname FROM pg_roles UNION SELECT '{LOGIN_GROUP}'"),
        ("database", check.databases, "SELECT datname FROM pg_database"),
    ):
        taken = set(await cluster.fetch_column(query))
        for name in names:
            if (mapped := rules.map_name(name)) in taken:
                check.refusals.append(Refusal(f"the cluster already has a {kind} {mapped}", "rename or drop it"))
            elif mapped != name:
                check.notices.append(f"{kind} {name} is named {mapped} in the cluster, which has its own")
            taken.add(mapped)
    has_md5 = "SELECT 1 FROM pg_authid WHERE rolname = current_user AND rolpassword ~ '^md5'"
    if rules.RESERVED_NAME in roles and await cluster.fetch(has_md5):  # the renaming in a restore would clear it
        check.refusals.append(Refusal("the cluster's role postgres has an MD5 password", "set it again with SCRAM"))


async def _check_database(session: SourceSession, cluster: Session, check: ImportCheck) -> None:
    found = await session.fetch(objects.REFUSALS)
    fix = "drop that object, and create it again after the cutover"
    found += [(problem, fix) for problem in await session.fetch_column(FOREIGN_CODE)]
    if not found:  # these statements need the privileges
        found += await check_keyless_tables(session, objects.LOGGED_TABLES)
    found += await _check_replication_sessions(session)
    notices = await session.fetch_column(objects.NOTICES)

    extensions: dict[str, str] = dict(await session.fetch("SELECT extname, extversion FROM pg_extension"))
    for name, version in await cluster.fetch("SELECT name, default_version FROM pg_available_extensions"):
        if extensions.get(name, version) != version:
            notices.append(f"extension {name} gets version {version} instead of {extensions[name]}")
    # The versions of locales do not matter, because the indexes are built again.
    locales = tuple(Locale(kind, name, None, user) for kind, name, _, user in await session.fetch(LOCALES_QUERY))
    facts = [DatabaseFacts(session.database, extensions=tuple(extensions), locales=locales)]
    with cluster.translate_errors():
        check.refusals += check_installation(facts, await read_installation(await cluster.connect(), facts))

    check.size_bytes += await session.fetch_value("SELECT pg_database_size(current_database())")
    check.refusals += (Refusal(f"in database {session.database}, {problem}", fix) for problem, fix in found)
    check.notices += (f"in database {session.database}, {notice}" for notice in notices)


async def _check_replication_sessions(session: SourceSession) -> Rows:
    """Check the role's own settings, because most versions ignore the options of a subscription's connection."""
    found: Rows = []
    try:
        await session.try_replication()
    except PostgresError as error:
        found.append((f"replication is refused ({error})", "give the role REPLICATION (on RDS, rds_replication)"))
    needed = {"statement_timeout": "0", "role": "none"}
    if await session.fetch(objects.HAS_MONEY):  # values are sent as text
        needed["lc_monetary"] = "C"
    for name in rules.list_differences(needed, await read_defaults(session, *needed)):
        fix = f"run ALTER ROLE CURRENT_USER SET {name} = '{needed[name]}' in the source"
        found.append((f"the setting {name} would disturb the copy", fix))
    return found
