"""The worker's part of an import. See docs/internals/decisions/2027-01-02-import.md."""

import secrets
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.session_options import LOGIN_GROUP
from holdfast.features.upgrade.importing import objects, preflight, rules
from holdfast.features.upgrade.importing.database import DatabaseCopy
from holdfast.features.upgrade.importing.objects import NAME
from holdfast.features.upgrade.importing.source import Source, SourceSession, build_conninfo, read_defaults
from holdfast.features.upgrade.importing.types import (
    DatabaseProgress,
    ImportCheck,
    ImportLogin,
    ImportState,
    SharedObjects,
)
from holdfast.features.upgrade.replication import format_names
from holdfast.features.upgrade.session import Session, drop_slots, drop_subscription
from holdfast.features.upgrade.timeouts import ImportTimeouts
from holdfast.features.upgrade.types import Refusal
from holdfast.postgres.analyze import analyze_as_owners
from holdfast.postgres.inventory import bind_fetch
from holdfast.postgres.schema import EMPTY_COMMIT
from holdfast.postgres.session import DATABASE
from holdfast.postgres.subscription_trigger import install_trigger
from holdfast.system.waiting import Wait

BEGIN_AGAIN: Final = "run `holdfast adopt abort`, and begin again"
OPEN_MANUALLY: Final = "run ALTER DATABASE ... ALLOW_CONNECTIONS true in the source"
_STOP_CLIENTS: Final = "stop the clients and pools, or give --terminate"
_LOCALE_PROVIDER_MAJOR: Final = 15
_REVOCATIONS: Final = """
SELECT format('REVOKE %%s FROM %%s', roleid::regrole, member::regrole) FROM pg_auth_members
 WHERE pg_get_userbyid(member) = ANY (%s::name[])
"""


@dataclass(frozen=True, slots=True)
class _Checked:
    """The source as `Importer.check_cutover` has accepted it."""

    shared: SharedObjects
    catalog_versions: dict[str, dict[str, object]]
    settings: dict[str, dict[str, str]]


class Importer:
    """The import into this primary. Methods are idempotent, and raise `HoldfastError`.

    The calls from `check_cutover` to `commit` must use one object, whose sessions outlast the closing of the source.
    If that object ends without a commit, as when the command is killed, it opens the source again.
    """

    def __init__(self, dsn: str) -> None:
        self._cluster = Session(dsn, DATABASE, NAME)
        self._state = ImportState("", "", [])
        self._source = Source(self._state)
        self._copies: list[DatabaseCopy] = []
        self._stranded: dict[str, set[str]] = {}
        self._checked: _Checked | None = None
        self._closure: list[str] = []
        self._has_closed_source = False

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[Importer]:
        self = cls(dsn)
        try:
            if state := await self._read_state():
                await self._use(state)
            yield self
        finally:
            if self._has_closed_source:
                await self._abandon_cutover()
            await self._disconnect()
            await self._cluster.aclose()

    async def _abandon_cutover(self) -> None:
        """Try to open the source. The command, or else the next one, repeats that and reports a failure."""
        if self._state.phase == "closing":
            # No commit was attempted, and this session's lock excludes any other, so the cluster may be down.
            with suppress(HoldfastError):
                await self._source.allow_connections(is_allowed=True)
        await self._disconnect()
        await self._cluster.aclose()
        with suppress(HoldfastError):
            await self.reopen_source()

    async def _disconnect(self) -> None:
        for copy in self._copies:
            await copy.target.aclose()
        await self._source.aclose()

    async def _use(self, state: ImportState) -> None:
        await self._disconnect()
        self._state = state
        self._source = Source(state)
        self._copies = [DatabaseCopy(state, session, self._cluster.dsn) for session in self._source.sessions.values()]

    async def _read_state(self) -> ImportState | None:
        if not await self._cluster.fetch(objects.HAS_STATE):
            return None
        # The lock waits for a lost worker's commit, which is invisible until the standbys confirm it.
        document = await self._cluster.fetch_value(f"SELECT document FROM {NAME}.state FOR SHARE")
        return ImportState.from_json(document.encode())

    async def _save(self, *statements: str) -> None:
        """Store the state in one transaction with ``statements``."""
        async with self._cluster.transaction("; ".join(statements)):
            await self._cluster.fetch(f"UPDATE {NAME}.state SET document = %s", self._state.to_json().decode())

    async def read_phase(self) -> str | None:
        """Return `ImportState.phase`, or None without an import. No failover can take the result back."""
        state = await self._read_state()
        await self._cluster.fetch(EMPTY_COMMIT)
        return None if state is None else state.phase

    async def check(self, login: ImportLogin, excluded: list[str]) -> ImportCheck:
        """Run the preflight, for `begin`. If the import has begun, only check that ``login`` names its source.

        No other method accepts an address. The server there supplies the SQL that the superuser restores.
        """
        expected = str(conninfo_to_dict(self._cluster.dsn).get("password", ""))
        if not expected or not secrets.compare_digest(expected.encode(), login.superuser_password.encode()):
            raise ConfigurationError(
                "permission denied: --superuser-password-file does not have the password of the cluster's role postgres"
            )
        conninfo = build_conninfo(login.uri, login.password)
        if state := await self._read_state():
            async with aclosing(SourceSession(conninfo, state.control_database)) as session:
                if await session.read_system_identifier() != state.system_identifier:
                    raise ConfigurationError("the import of another server is unfinished: see `holdfast adopt status`")
            if imported := [name for name in excluded if name in state.databases]:
                raise ConfigurationError(f"cannot exclude {format_names(imported)} any more: {BEGIN_AGAIN}")
            state.conninfo = conninfo
            state.excluded = sorted({*state.excluded, *excluded})
            check = ImportCheck(list(state.databases))
        else:
            state = ImportState(conninfo, f"{NAME}_{secrets.token_hex(4)}", excluded)
            check = await preflight.check_import(state, self._cluster)
        await self._use(state)
        if not check.refusals:
            shared = await preflight.read_carried(self._source, self._cluster, ImportCheck())
            if names := ", ".join(await self._list_missing_passwords(shared)):
                check.notices.append(f"passwords cannot be read, so set these before the cutover: {names}")
        return check

    async def begin(self) -> None:
        """Store the result of `check`. The subscriptions take over a new address or password."""
        self._require_source()
        if (stored := await self._read_state()) is None:
            await self._save(objects.CREATE_STATE)
            return
        is_same_login = stored.conninfo == self._state.conninfo
        await self._save(*await self._build_password_change([] if is_same_login else stored.roles))
        for copy in await self._list_created():
            await copy.update_connection()

    def _require_source(self) -> None:
        """Keep libpq from choosing a default server."""
        if not self._state.conninfo:
            raise HoldfastError(f"the cluster has no state of an import: {BEGIN_AGAIN}")

    async def _list_created(self) -> list[DatabaseCopy]:
        """Return the databases that exist, except those that were created in the cluster by other means."""
        query = "SELECT datname FROM pg_database WHERE pg_get_userbyid(datdba) = ANY (%s::name[])"
        names = await self._cluster.fetch_column(query, list(map(rules.map_name, self._state.roles)))
        return [copy for copy in self._copies if copy.target.database in names]

    async def copy_roles(self) -> None:
        """Bring the roles up to date. None of them can log in before `finish`."""
        await self._copy_roles(await preflight.read_carried(self._source, self._cluster, ImportCheck()))

    async def _copy_roles(self, shared: SharedObjects) -> None:
        self._require_source()
        state = self._state
        present = [role.name for role in shared.roles]
        added = [name for name in present if name not in state.roles]
        if LOGIN_GROUP in added:
            raise HoldfastError(f"the name of the source's role {LOGIN_GROUP} is reserved: rename it")
        state.roles += added
        statements = [f"CREATE ROLE {rules.quote_mapped(name)}" for name in added]
        statements += await self._build_password_change(added)
        statements += await self._cluster.fetch_column(_REVOCATIONS, list(map(rules.map_name, state.roles)))
        await self._save(*statements, *rules.build_role_statements(shared))

    async def _build_password_change(self, roles: list[str]) -> list[str]:
        """Return the statement that sets the one known password, if the import's own role is among ``roles``."""
        login = conninfo_to_dict(self._state.conninfo)
        if (user := str(login["user"])) not in roles:
            return []
        await self._cluster.fetch("SET track_activities = off")  # members of pg_monitor would see the secret
        server = (await self._cluster.connect()).pgconn
        secret = server.encrypt_password(str(login["password"]).encode(), b"", b"scram-sha-256").decode()
        return [f"ALTER ROLE {rules.quote_mapped(user)} PASSWORD {quote_literal(secret)}"]

    async def _list_missing_passwords(self, shared: SharedObjects) -> list[str]:
        known = await self._cluster.fetch_column("SELECT rolname FROM pg_authid WHERE rolpassword IS NOT NULL")
        known.append(rules.map_name(str(conninfo_to_dict(self._state.conninfo)["user"])))
        logins = [rules.map_name(role.name) for role in shared.roles if role.attributes["LOGIN"]]
        return [name for name in logins if name not in known]

    async def create_databases(self) -> None:
        """Create the roles, the databases and their objects. This does not change the source."""
        cluster = self._cluster
        shared = await preflight.read_carried(self._source, cluster, ImportCheck())
        await self._copy_roles(shared)
        created = [copy.name for copy in await self._list_created()]
        for database in shared.databases:
            name = f"DATABASE {rules.quote_mapped(database.name)}"
            options = database.creation_options
            if "LOCALE_PROVIDER" not in options and await preflight.read_major(cluster) >= _LOCALE_PROVIDER_MAJOR:
                options += " LOCALE_PROVIDER libc"
            if database.name not in created:
                await cluster.fetch(
                    f"CREATE {name} TEMPLATE template0 OWNER {rules.quote_mapped(database.owner)} {options}"
                )
            await cluster.fetch(f"REVOKE ALL ON {name} FROM PUBLIC; ALTER {name} SET lc_monetary = 'C'")
        await self._source.control.aclose()
        for copy in self._copies:
            await copy.restore_schema()
            with copy.target.translate_errors():
                await install_trigger(bind_fetch(await copy.target.connect()))
        await self._try_opening(shared)

    async def _try_opening(self, shared: SharedObjects) -> None:
        """Raise now if the statements would fail after the commit."""
        await self._cluster.fetch("; ".join(("BEGIN", *rules.build_opening_statements(shared), "ROLLBACK")))

    async def subscribe(self) -> None:
        for copy in self._copies:
            await copy.subscribe()

    async def mark_source(self) -> int:
        """Return a position after all of the source's commits, and flush those that were asynchronous."""
        return int(Lsn.parse(await self._copies[0].source.fetch_value(f"{EMPTY_COMMIT}::text")))

    async def read_progress(self) -> list[DatabaseProgress]:
        result = []
        for copy in self._copies:
            subscriptions = await copy.target.fetch(objects.SUBSCRIPTION_PROGRESS)
            if not subscriptions:
                raise HoldfastError(f"{copy.target.label} has no subscription {NAME}: {BEGIN_AGAIN}")
            slots = await copy.source.fetch(objects.SLOT, self._state.get_slot(copy.name)) or [(True, 0, 0)]
            result.append(DatabaseProgress(copy.name, *subscriptions[0], *slots[0]))
        return result

    async def repair_copies(self) -> None:
        """Copy the tables again that were already stranded in the previous call."""
        for copy in self._copies:
            stranded = await copy.list_stranded_tables()
            lasting = stranded & self._stranded.get(copy.name, set())
            await copy.copy_again(lasting)
            self._stranded[copy.name] = stranded - lasting

    async def analyze(self) -> list[str]:
        """Collect statistics, and return the failures."""
        failures = []
        for copy in self._copies:
            with copy.target.translate_errors():
                failures += await analyze_as_owners(copy.target.dsn)
        return failures

    async def find_changes(self) -> ImportCheck:
        """Find the changes to the source that would be lost."""
        check = await self._check_contents()
        for copy in () if check.refusals else self._copies:
            if changes := await copy.list_schema_changes():
                problem = f"the schema of database {copy.name} has changed ({format_names(changes)})"
                check.refusals.append(Refusal(problem, f"undo that, or {BEGIN_AGAIN}"))
        return check

    async def _check_contents(self) -> ImportCheck:
        state = self._state
        check = ImportCheck(list(state.databases))
        present, _ = await preflight.survey_databases(state, self._source.control, check)
        for name in rules.list_differences(present, state.databases):
            if name in state.databases:
                check.refusals.append(Refusal(f"database {name} was dropped or renamed", BEGIN_AGAIN))
            else:
                fix = f"repeat `holdfast adopt --from` with --exclude {name}, or {BEGIN_AGAIN}"
                check.refusals.append(Refusal(f"database {name} is not being imported", fix))
        for copy in () if check.refusals else self._copies:
            await preflight.check_extension_tables(state, copy.source, check)
        return check

    async def check_cutover(self, without_password: list[str], terminates: bool) -> ImportCheck:
        """Find the reasons against a cutover, and what it would leave out. Changes nothing."""
        source = self._source
        versions = {copy.name: await copy.source.read_catalog_version() for copy in self._copies}  # before the dumps
        check = await self.find_changes()
        shared = await preflight.read_carried(source, self._cluster, check)
        for name in await self._list_missing_passwords(shared):
            if name not in without_password:
                fix = f"set it with psql's \\password, or give --without-password {name}"
                check.refusals.append(Refusal(f"role {name} has no password in the cluster", fix))
        for name in sorted(set(self._state.roles) - {role.name for role in shared.roles}):
            check.notices.append(f"role {name} no longer exists in the source, and remains without LOGIN")
        settings = {}
        for copy in self._copies:
            check.notices += (f"in database {copy.name}, {n}" for n in await copy.source.fetch_column(objects.NOTICES))
            settings[copy.name] = await read_defaults(copy.source, *preflight.RESULT_SETTINGS)
        if prepared := await source.list_prepared_transactions():
            check.refusals += (Refusal(f"{name} is open", "commit it or roll it back") for name in prepared)
        elif not terminates and (writers := await self._wait_for_writers(terminates=False)):
            check.refusals.append(Refusal(f"the source has sessions ({format_names(writers)})", _STOP_CLIENTS))
        self._checked = None if check.refusals else _Checked(shared, versions, settings)
        return check

    async def _wait_for_writers(self, *, terminates: bool) -> list[str]:
        """Return the possible writers that remain after those that are exiting have had time to do so."""
        wait = Wait(ImportTimeouts.session_exit_s)
        while writers := await self._source.list_possible_writers(terminates=terminates):
            if not await wait.pause():
                break
        return writers

    def _require_checked(self) -> _Checked:
        if self._checked is None:
            raise HoldfastError("the checks before the cutover have not passed: run `holdfast adopt cutover`")
        return self._checked

    async def close_source(self, terminates: bool) -> None:
        """Make the source's databases refuse all connections, and prove that nothing can change them any more."""
        checked = self._require_checked()
        source = self._source
        await source.lock()
        if await self.read_phase() not in ("following", "closing"):
            raise HoldfastError("another command has ended the import: see `holdfast adopt status`")
        await self._copy_roles(checked.shared)
        await self._try_opening(checked.shared)
        self._state.phase = "closing"
        await self._save()
        self._has_closed_source = True
        await source.allow_connections(is_allowed=False)
        self._closure = await source.read_closure()
        if writers := await self._wait_for_writers(terminates=terminates):
            raise HoldfastError(f"the source can still be written by {format_names(writers)}: end them, and try again")
        for copy in self._copies:
            if await copy.source.read_catalog_version() != checked.catalog_versions[copy.name]:
                raise HoldfastError(
                    f"objects in {copy.source.label}, perhaps temporary ones, changed during the checks: "
                    "stop the clients, and try again"
                )

    async def copy_unreplicated(self) -> None:
        for copy in self._copies:
            await copy.copy_unreplicated(self._require_checked().settings[copy.name])

    async def compare_rows(self) -> list[str]:
        """Raise if any table differs, and return lines for the operator."""
        notices = []
        for copy in self._copies:
            result = await copy.compare_rows()
            if differences := [f"{table} ({how})" for table, how in result.differences.items()]:
                raise HoldfastError(
                    f"rows of database {copy.name} differ in {format_names(differences)}: {BEGIN_AGAIN}"
                )
            notices += result.list_notices(copy.name)
        return notices

    async def commit(self) -> None:
        """Decide for the cluster. The commit also waits until the standbys have everything that was copied."""
        shared = self._require_checked().shared
        check = await self._check_contents()
        if check.refusals:
            raise HoldfastError(str(check.refusals[0]))
        if await preflight.read_carried(self._source, self._cluster, check) != shared:
            raise HoldfastError("the source's roles or settings changed during the cutover: try again")
        if len(self._closure) != len(self._copies) or await self._source.read_closure() != self._closure:
            raise HoldfastError("a database of the source was opened or altered during the cutover: try again")
        self._state.phase = "committed"
        self._state.opening_statements = list(rules.build_opening_statements(shared))
        await self._save()
        self._has_closed_source = False

    async def reopen_source(self) -> bool:
        """Undo `close_source`. Returns False, and does nothing, if the cutover is committed."""
        phase = await self.read_phase()
        # An asynchronous failover can lose the record of the closing.
        if phase == "closing" or (phase == "following" and await self._source.is_closed()):
            await self._source.lock()
            phase = await self.read_phase()  # the previous holder of the lock may have committed
            if phase in ("following", "closing"):
                await self._source.allow_connections(is_allowed=True)
                self._has_closed_source = False
                self._state.phase = "following"
                await self._save()
        return phase != "committed"

    async def finish(self) -> list[str]:
        """Admit the clients after `commit`, and remove the import's objects. Returns warnings."""
        state = self._state
        if (phase := await self.read_phase()) is None:
            return []
        if phase != "committed":
            raise HoldfastError(
                f"a failover has lost the cutover: run `holdfast cluster procedure forget import`, then {BEGIN_AGAIN}"
            )
        for copy in self._copies if state.opening_statements else ():
            await copy.release()
        statements = state.opening_statements
        state.opening_statements = []
        await self._save(*statements)
        warnings = []
        try:
            await self._drop_slots()
            for copy in self._copies if self._closure else ():  # no other object has sessions there
                await copy.source.run_ddl(f"DROP PUBLICATION IF EXISTS {state.prefix}")
        except HoldfastError as error:
            warnings.append(f"{error}. {self._describe_remains()}")
        await self._cluster.fetch(f"DROP SCHEMA {NAME} CASCADE")
        return warnings

    def _describe_remains(self) -> str:
        return (
            f"The source may still have the publications {self._state.prefix}, and slots that retain its WAL. "
            "See `holdfast manual admin/import` to remove them"
        )

    async def _drop_slots(self) -> None:
        """Drop the import's slots, and those that copied tables for subscriptions of this cluster that are gone."""
        identifier = await self._cluster.fetch_value("SELECT system_identifier FROM pg_control_system()")
        others = "|".join(await self._cluster.fetch_column("SELECT oid::text FROM pg_subscription"))
        pattern = f"^({self._state.prefix}_[0-9]+|pg_(?!({others})_)[0-9]+_sync_[0-9]+_{identifier})$"
        await drop_slots(self._source.control, f"slot_name ~ '{pattern}'")

    async def abort(self, without_source: bool) -> list[str]:
        """Remove what the import has added to the source and to the cluster. Returns warnings."""
        state = self._state
        if await self.read_phase() is None:
            return []
        if not without_source:
            await self._source.lock()
            await self.reopen_source()
        if await self.read_phase() == "committed":
            raise HoldfastError("cannot abort, because the cutover is committed: run `holdfast adopt cutover`")
        created = await self._list_created()
        query = "SELECT datname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid"
        subscribed = await self._cluster.fetch_column(query)  # a partly dropped database accepts no connections
        for copy in created:
            if copy.target.database in subscribed:
                await drop_subscription(copy.target, NAME)
            await copy.target.aclose()
        if not without_source:
            await self._drop_slots()
            for name in await self._source.list_present_names():
                async with aclosing(SourceSession(state.conninfo, name)) as session:
                    if await session.fetch("SELECT 1 FROM pg_publication WHERE pubname = %s", state.prefix):
                        await session.run_ddl(f"DROP PUBLICATION {state.prefix}")
        for copy in created:
            await self._cluster.fetch(f"DROP DATABASE {rules.quote_mapped(copy.name)} WITH (FORCE)")
        drops = [f"DROP ROLE IF EXISTS {rules.quote_mapped(name)}" for name in state.roles]
        await self._cluster.fetch("; ".join((*drops, f"DROP SCHEMA {NAME} CASCADE")))
        warnings = [self._describe_remains()] if without_source else []
        if state.phase == "closing":
            warnings.append(f"The source's databases may refuse connections: {OPEN_MANUALLY}")
        return warnings
