"""Inspection of everything on a server that can weaken the durability of acknowledged commits."""

import re
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.core.model.findings import NOT_EXAMINED, UNLOGGED_TABLES, Finding, Severity, limit_findings
from holdfast.core.model.inventory import UnloggedCheck, format_names
from holdfast.core.model.quoting import format_name
from holdfast.core.sql.commit_settings import SKIPS_WAIT, scan_settings
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.cancelled_commit_waits import IMPOSTORS_QUERY, CommitWaitMonitor
from holdfast.postgres.catalog_files import list_unlogged_files
from holdfast.postgres.function_scan import RISK_DETAIL, FunctionScanner
from holdfast.postgres.instance import Instance
from holdfast.postgres.inventory import (
    FIRST_UNLOGGED_QUERY,
    UNLOGGED_DATABASES_QUERY,
    check_unlogged,
)
from holdfast.postgres.quorum_lsn import bypasses_quorum
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.subscription_trigger import HAS_TRIGGER_QUERY, PROTECTED_DATABASES_QUERY, TRIGGER_NAME
from holdfast.postgres.subscriptions import DEFAULT_COMMIT_LEVEL, is_synchronous

_REQUIRED_SETTINGS: Final = {
    "fsync": "on",
    "full_page_writes": "on",
    "wal_log_hints": "on",
    "restart_after_crash": "off",
    "data_sync_retry": "off",
    "ignore_invalid_pages": "off",
}
_SETTINGS_QUERY: Final = "SELECT name, setting, coalesce(sourcefile, source) FROM pg_settings WHERE name = ANY(%s)"
_FILE_SETTINGS_QUERY: Final = """
SELECT lower(setting), sourcefile FROM pg_file_settings WHERE lower(name) = 'synchronous_commit' ORDER BY seqno
"""
_COMPRESSED_DEFAULTS_BYTES_MAX: Final = 16 * 1024
"""Limit on the stored size of one role's compressed defaults, which can expand to 256 times as much."""
_PLAIN_DEFAULTS_BYTES_MAX: Final = 1024**2
# Any role can set its own defaults to texts of any size, in every database. A row without a setting was not examined.
# The first row of every role precedes any second one.
_ROLE_DEFAULTS_QUERY: Final = f"""
WITH sized AS (
  SELECT *, sum(pg_column_size(setconfig)::int8 * CASE WHEN pg_column_compression(setconfig) IS NULL THEN 1
                ELSE {_PLAIN_DEFAULTS_BYTES_MAX // _COMPRESSED_DEFAULTS_BYTES_MAX} END)
              OVER (PARTITION BY setrole, CASE setrole WHEN 0 THEN setdatabase END
                    ORDER BY pg_column_size(setconfig), setdatabase) <= {_PLAIN_DEFAULTS_BYTES_MAX} AS fits
    FROM pg_db_role_setting
), found AS (
  SELECT setrole, setdatabase, setting FROM sized, unnest(CASE WHEN fits THEN setconfig END) AS setting
   WHERE setting LIKE 'synchronous_commit=%' AND setting !~* '=(on|true|yes|1|remote_apply)$'
  UNION ALL SELECT setrole, setdatabase, NULL FROM sized WHERE NOT fits
)
SELECT coalesce('role ' || quote_ident(rolname), 'all roles') || coalesce(' in database ' || quote_ident(datname), ''),
       setrole = 0 AND setdatabase = 0, setting
  FROM found LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase
 ORDER BY row_number() OVER (PARTITION BY setrole, setting IS NULL ORDER BY setdatabase), 2 DESC, 1 LIMIT 1000
"""
_SUBSCRIPTIONS_QUERY: Final = """
SELECT quote_ident(subname), datname, subsynccommit FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
 WHERE subenabled ORDER BY 2, 1
"""
_TRIGGER_DATABASES_QUERY: Final = f"""{PROTECTED_DATABASES_QUERY} AND EXISTS (
SELECT FROM pg_subscription
 WHERE subenabled AND (subname, pg_get_userbyid(subowner)) <> ('holdfast_upgrade', 'postgres'))
"""
"""Without an enabled subscription, feedback is suspended. A major upgrade refuses all commands on subscriptions."""
_EXTENSION_SETTINGS_QUERY: Final = """
SELECT name FROM unnest(ARRAY['pglogical.synchronous_commit', 'spock.synchronous_commit']) AS name
 WHERE current_setting(name, true) = 'off' AND EXISTS (SELECT FROM pg_replication_origin WHERE roname !~ '^pg_')
"""
"""These extensions have apply workers of their own. A server that only publishes has no replication origin."""
_DATABASES_QUERY: Final = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate"
_UNLOGGED_FILES_QUERY: Final = f"SELECT 1 FROM ({UNLOGGED_DATABASES_QUERY.replace('%', '%%')}) d WHERE datname = %s"
_EXTERNAL_SOURCE: Final = "a change outside Holdfast"
_FAILED_SCANS_MIN: Final = 3
"""Consecutive failures from which a database is reported as not examined. Fewer are normal on a busy host."""


@dataclass(slots=True)
class _Database:
    """The results of the scans of one database."""

    scanner: FunctionScanner = field(default_factory=FunctionScanner)
    function_findings: list[Finding] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    failed_scans: int = 0


class DurabilityCheck:
    """Periodic check of one server, primary or standby."""

    def __init__(self, instance: Instance, commit_waits: CommitWaitMonitor) -> None:
        self._instance = instance
        self._commit_waits = commit_waits
        self._unconfirmed: list[Finding] = []
        self._previous_subscriptions: list[tuple[Any, ...]] = []
        self._with_trigger: list[str] = []
        """The databases that had the subscription trigger; the one that was checked longest ago comes first."""
        self._by_database: dict[str, _Database] = {}
        """The database that was scanned longest ago comes first."""
        self._current_scans: set[str] = set()
        self.is_disposable: Callable[[str], bool] = lambda name: False
        """See `Policy.is_disposable`."""
        self.has_new_databases = False
        """True while this primary has databases that it has never scanned. Each check scans one of them."""

    @property
    def has_outdated_scans(self) -> bool:
        """True until every database has been scanned after the last `outdate_scans`."""
        return not self._current_scans.issuperset(self._by_database)

    def outdate_scans(self) -> None:
        self._current_scans.clear()

    async def inspect(self, *, scan_functions: bool) -> list[Finding]:
        """Return the current findings; ``scan_functions`` rescans one database. Raises PostgresError and OSError."""
        if not self._instance.running:
            return []
        session = self._instance.get_session("durability")
        rows = await session.fetch(_SETTINGS_QUERY, (list(_REQUIRED_SETTINGS),))
        findings = [
            _describe_setting(name, value, source) for name, value, source in rows if value != _REQUIRED_SETTINGS[name]
        ]
        findings += await self._check_synchronous_commit()
        ((standby, names),) = await session.fetch(
            "SELECT pg_is_in_recovery(), current_setting('synchronous_standby_names')"
        )
        await self._commit_waits.follow_log()
        undone_names = self._instance.undone_standby_names
        self._instance.undone_standby_names = None
        if standby:  # the primary reports what is in the catalogs
            self._by_database.clear()
            self.has_new_databases = False
            return findings
        if undone_names is not None and bypasses_quorum(undone_names):  # the HA loop is usually faster than a check
            findings.append(_describe_setting("synchronous_standby_names", undone_names, _EXTERNAL_SOURCE))
        findings += await self._check_standbys(names)
        findings += await self._check_subscriptions()
        findings += await self._check_subscription_trigger()
        findings += await self._check_role_defaults()
        await self._scan_next_database(rescan=scan_functions)
        findings += [finding for name in sorted(self._by_database) for finding in self._by_database[name].findings]
        return limit_findings(findings)

    async def check_unlogged(self) -> UnloggedCheck:
        """Scan every database now, because the findings can be old or incomplete. Raises `PostgresError`."""
        return await check_unlogged(self._instance.build_superuser_conninfo(), self.is_disposable)

    async def list_unlogged_files(self, check: UnloggedCheck) -> list[str]:
        """Name the files of the stopped server that a promotion would empty. Raises `HoldfastError` and `OSError`."""
        read = partial(list_unlogged_files, self._instance.layout.data_dir, check)
        return await self._instance.run_disk_io("unlogged files", read)

    async def _check_synchronous_commit(self) -> list[Finding]:
        """Derive the server-wide value from its sources, because the agent's sessions override it."""
        in_files = await self._instance.get_session("durability").fetch(_FILE_SETTINGS_QUERY, as_superuser=True)
        value, source = in_files[-1] if in_files else ("on", "default")
        if option := _read_options(self._instance.require_postmaster().pid).get("synchronous_commit"):
            value = option
            source = "command line"
        if scan_settings(f"synchronous_commit={value}".encode()) & SKIPS_WAIT:
            return [_describe_setting("synchronous_commit", value, source)]
        if (value == "remote_apply") != any(setting == "remote_apply" for setting, _ in in_files):
            message = f"synchronous_commit is {value}, which differs from the configuration files"
            hint = "Set it in postgres.parameters and let the agent restart PostgreSQL."
            return [Finding("setting_overridden", Severity.WARNING, message, hint=hint)]
        return []

    async def _check_role_defaults(self) -> list[Finding]:
        findings = []
        omitted = []
        for scope, is_global, setting in await self._instance.get_session("durability").fetch(_ROLE_DEFAULTS_QUERY):
            if setting is None:
                omitted.append(scope)
                continue
            severity = Severity.ALARM if is_global else Severity.WARNING
            hint = "If this is not intended, reset it with ALTER ROLE or ALTER DATABASE and reconnect the sessions."
            message = f"{setting} is the default for {scope}"
            findings.append(Finding("durability_opt_out", severity, message, RISK_DETAIL, hint))
        if omitted:
            message = "some defaults of roles or databases were not examined"
            detail = f"They are too large, and may lower synchronous_commit: {format_names(omitted)}."
            findings.append(Finding(NOT_EXAMINED, Severity.WARNING, message, detail))
        return findings

    async def _check_standbys(self, names: str) -> list[Finding]:
        """Report what two consecutive checks find; a quorum change or a disconnecting standby looks the same once."""
        current = []
        if self._instance.is_config_applied and names != self._instance.runtime.synchronous_names:
            current.append(_describe_setting("synchronous_standby_names", names, _EXTERNAL_SOURCE))
        for name, address in await self._instance.get_session("durability").fetch(IMPOSTORS_QUERY):
            message = f'a replication client at {address} uses the name of synchronous standby "{name}"'
            hint = "Give the client another application_name; PostgreSQL counts it towards the quorum."
            current.append(Finding("impostor_standby", Severity.ALARM, message, RISK_DETAIL, hint))
        previous = self._unconfirmed
        self._unconfirmed = current
        return [finding for finding in current if finding in previous]

    async def _check_subscriptions(self) -> list[Finding]:
        session = self._instance.get_session("durability")
        detail = "A failover can lose rows that the publisher does not send again."
        findings = []
        rows = await session.fetch(_SUBSCRIPTIONS_QUERY)
        for row in rows:
            name, database, level = row
            if is_synchronous(level):
                continue
            is_default = level == DEFAULT_COMMIT_LEVEL
            if is_default and row not in self._previous_subscriptions:  # the agent is about to replace it
                continue
            message = f'subscription {name} in database "{database}" has synchronous_commit = {level}'
            hint = f"Run ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)."
            severity = Severity.ALARM if is_default else Severity.WARNING
            findings.append(Finding("durability_opt_out", severity, message, detail, hint))
        self._previous_subscriptions = rows
        for (name,) in await session.fetch(_EXTENSION_SETTINGS_QUERY):
            hint = f"Run `holdfast config set {name}=on`, then `holdfast restart --rolling`."
            findings.append(Finding("durability_opt_out", Severity.WARNING, f"{name} is off", detail, hint))
        return findings

    async def _check_subscription_trigger(self) -> list[Finding]:
        """Report the first database that lacks the trigger. Of those that had it, one is checked again."""
        names = {name for (name,) in await self._instance.get_session("durability").fetch(_TRIGGER_DATABASES_QUERY)}
        previous = self._with_trigger
        self._with_trigger = [name for name in previous[1:] if name in names]
        for database in sorted(names.difference(self._with_trigger), key=lambda name: (name not in previous, name)):
            has_trigger = await self._has_trigger(database)
            # An alarm marks the whole epoch as weakened, which a slow or locked database does not justify.
            if has_trigger or (has_trigger is None and database in previous):
                self._with_trigger.append(database)
                continue
            message = f'database "{database}" lacks the event trigger {TRIGGER_NAME}'
            if has_trigger is None:
                message = f'could not check database "{database}" for the event trigger {TRIGGER_NAME}'
            detail = "While a subscription is enabled, a new one can confirm rows that a failover would lose."
            hint = "Run `holdfast apply --subscription-trigger`, which covers all databases."
            return [Finding("durability_opt_out", Severity.ALARM, message, detail, hint)]
        return []

    async def _has_trigger(self, database: str) -> bool | None:
        """Return None if the database cannot be queried now."""
        with suppress(PostgresError):
            async with aclosing(new_admin_session(self._instance, database, is_probe=True)) as session:
                return bool(await session.fetch(HAS_TRIGGER_QUERY))
        return None

    async def _scan_next_database(self, *, rescan: bool) -> None:
        names = {name for (name,) in await self._instance.get_session("durability").fetch(_DATABASES_QUERY)}
        known = {name: current for name, current in self._by_database.items() if name in names}
        self._by_database = known
        self.has_new_databases = len(names) > len(known)
        if not names or (names == known.keys() and not rescan):
            return
        database = min(names - known.keys(), default=None) or next(iter(known))
        state = known.get(database) or _Database()
        await self._scan_database(database, state)
        known.pop(database, None)
        known[database] = state
        self._current_scans.add(database)
        self.has_new_databases = len(names) > len(known)

    async def _scan_database(self, database: str, state: _Database) -> None:
        """Update ``state``. If the database cannot be queried, its files show whether it has unlogged tables."""
        session = new_admin_session(self._instance, database, settings=NO_LOCK_WAIT, is_probe=True)
        unlogged = None
        failure = []
        try:
            rows = await session.fetch(FIRST_UNLOGGED_QUERY)
            unlogged = [name for (name,) in rows if not self.is_disposable(f"{format_name(database)}.{name}")]
            state.function_findings = await state.scanner.scan(session, database)
            state.failed_scans = 0
        except HoldfastError as error:
            state.failed_scans += 1
            if state.failed_scans >= _FAILED_SCANS_MIN:
                message = f'the functions in database "{database}" were not examined'
                failure.append(Finding(NOT_EXAMINED, Severity.WARNING, message, f"The last attempt failed: {error}."))
        finally:
            await session.close()
        if unlogged is None:
            shared = self._instance.get_session("durability")
            has_files = await shared.fetch(_UNLOGGED_FILES_QUERY, (database,), as_superuser=True)
            unlogged = ["their names could not be read"] if has_files else []
        state.findings = state.function_findings + failure + _describe_unlogged(database, unlogged)


def _read_options(pid: int) -> dict[str, str]:
    text = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").lower()
    return {name.replace("-", "_"): value for name, value in re.findall(r"\0(?:--|-c\0?)([\w-]+)=([^\0]*)", text)}


def _describe_setting(name: str, value: str, source: str) -> Finding:
    if name == "wal_log_hints":  # the state of an adopted server until its first restart
        detail = "Without data checksums, a former primary is cloned instead of rewound."
        hint = "Restart PostgreSQL with `holdfast restart --rolling`."
        return Finding("restart_needed", Severity.WARNING, f"{name} is set to '{value}'", detail, hint)
    detail = f"{RISK_DETAIL} Source: {source}."
    hint = "Remove the setting, then reload or restart PostgreSQL."
    return Finding("durability_setting", Severity.ALARM, f"{name} is set to '{value}'", detail, hint)


def _describe_unlogged(database: str, names: Sequence[str]) -> list[Finding]:
    message = f'database "{database}" has unlogged tables'
    detail = f"They are empty after a failover, switchover or crash: {format_names(names)}."
    hint = "Use ALTER TABLE ... SET LOGGED, or name them in the policy's disposable_unlogged_tables."
    return [Finding(UNLOGGED_TABLES, Severity.WARNING, message, detail, hint)] if names else []
