"""Findings: the one form in which every check reports a result, their order, and their text."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any, Final

from holdfast.core.features import import_parts
from holdfast.core.model import finding_codes
from holdfast.core.model.finding_codes import SERVICE_LOGS, Area, CodeGroup
from holdfast.core.model.quoting import format_name, shorten

UNLOGGED_TABLES = "unlogged_tables"
"""Code of the only durability finding that also means data loss in a switchover."""
NOT_EXAMINED = "durability_not_examined"
"""Code for input that exceeds a bound. It is no evidence that durability is weakened, or that it is not."""
WEAKENING_CODES = frozenset({"durability_setting", "durability_opt_out", "impostor_standby", UNLOGGED_TABLES})
"""Findings under which a commit may be acknowledged before it is safe."""
VERBATIM_PREFIXES = ("    ", "  RUNBOOK: ")
"""Beginnings of the lines of `render_finding` that consist of SQL or a command."""
LOW_MEMORY_PERCENT = 5.0
"""Available memory, as a percentage of the total, below which a host counts as out of memory."""
FINDINGS_PER_CODE_MAX: Final = 20
_MESSAGE_LENGTH_MAX: Final = 1000
_DETAIL_LENGTH_MAX: Final = 4000

# Read on import, so that no process reads the disk when it reports a finding. The parts must not import this module.
_GROUPS: Final[list[CodeGroup]] = [
    group for part in (finding_codes, *import_parts("finding_codes")) for group in part.GROUPS
]
CODES: Final = {code: group for group in sorted(_GROUPS, key=lambda group: group.rank) for code in group.codes.split()}
"""The codes of the core and of all features, in the order of their ranks."""
_RANKS: Final = {code: rank for rank, code in enumerate(CODES)}
_OTHER_VERSION: Final = CodeGroup(0, "", Area.NOW, "runbooks/findings.md", SERVICE_LOGS)


def get_group(code: str) -> CodeGroup:
    """Return the group of any code, because a process of another version may report one that is not listed."""
    return CODES.get(code, _OTHER_VERSION)


def get_rank(code: str) -> int:
    """Return the position of a code in `CODES`. An unknown code sorts last."""
    return _RANKS.get(code, len(_RANKS))


class Severity(StrEnum):
    """Effect of a finding. A node report contains only alarms and warnings, because older agents read no others."""

    ALARM = "alarm"
    """A guarantee or the next failover is at risk. The cluster is not healthy, and operations may be refused."""
    ERROR = "error"
    """Clients are affected, or soon will be. The cluster is not healthy, but no operation is refused."""
    WARNING = "warning"
    """The cluster remains healthy."""
    UNKNOWN = "unknown"
    """The check could not be made."""
    NOTICE = "notice"
    """Information that needs the operator's judgment."""
    PASSED = "passed"
    """The check found nothing wrong."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of a check, worded according to PostgreSQL's Error Message Style Guide.

    ``code`` is a stable identifier, such as ``archiver_failing``, which determines the runbook. ``message`` says what
    is wrong, ``detail`` gives further evidence, one item per line, and ``hint`` the remedy.
    """

    code: str
    severity: Severity
    message: str
    """In a node report, it identifies the finding together with ``code``, so changing figures belong in ``detail``."""
    detail: str = ""
    hint: str = ""
    subject: str = ""
    """The node, proxy or object concerned. Empty for the whole cluster, and in a process's report on itself."""
    action: str = ""
    """The automatic action in effect."""
    database: str | None = None
    sql: tuple[str, ...] = ()
    """Statements of the remedy. They run in ``database`` (any, if None) on ``sql_node`` (the primary, if None)."""
    sql_node: str | None = None
    commands: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()
    """The voters, volumes or addresses concerned, where findings are grouped by them."""
    consequences: tuple[str, ...] = ()
    """The findings that this one explains, and that are not listed on their own."""

    @property
    def area(self) -> Area:
        return get_group(self.code).area

    @property
    def runbook(self) -> str:
        """The path of a page of the manual."""
        return f"docs/{get_group(self.code).page}"

    @property
    def runbook_command(self) -> str:
        return f"holdfast manual {get_group(self.code).page.removesuffix('.md')}"

    @property
    def remedy(self) -> str:
        """The hint, or else the general remedy for the code. It names a command, unless the finding lists some."""
        if self.severity is Severity.PASSED:
            return ""
        group = get_group(self.code)
        if not self.hint:
            return group.remedy
        has_command = self.sql or self.commands or "`" in self.hint
        return self.hint if has_command else f"{self.hint} {group.next_step}"

    @property
    def is_serious(self) -> bool:
        return self.severity in (Severity.ALARM, Severity.ERROR)

    def to_dict(self) -> dict[str, Any]:
        """Return the form that ``--json`` and the console use."""
        return asdict(self) | {
            "hint": self.remedy,
            "area": self.area,
            "runbook": self.runbook,
            "runbook_command": self.runbook_command,
        }

    def __str__(self) -> str:
        detail = f" DETAIL: {self.detail}" if self.detail else ""
        hint = f" HINT: {self.hint}" if self.hint else ""
        return f"{self.message}.{detail}{hint}"


def sort_findings(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Put the most probable cause first: serious causes, current warnings, their symptoms, and then the rest."""

    def rank(finding: Finding) -> tuple[bool, bool, int, int]:
        is_urgent = finding.is_serious or (finding.severity is Severity.WARNING and finding.area is Area.NOW)
        severity = 0 if finding.is_serious else list(Severity).index(finding.severity)
        return not is_urgent, is_urgent and get_group(finding.code).is_symptom, severity, get_rank(finding.code)

    return tuple(sorted(findings, key=rank))


def limit_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Bound the size of one check's findings, whose number and texts a database user may control.

    Of each code and severity, the first are kept, and the last place goes to a finding that counts the others.
    """
    unique = {(finding.code, finding.message): finding for finding in findings}.values()
    totals = Counter((finding.code, finding.severity) for finding in unique)
    counts = Counter[tuple[str, Severity]]()
    kept = []
    for finding in unique:
        kind = finding.code, finding.severity
        counts[kind] += 1
        if counts[kind] < FINDINGS_PER_CODE_MAX or totals[kind] == FINDINGS_PER_CODE_MAX:
            message = shorten(finding.message, _MESSAGE_LENGTH_MAX)
            detail = shorten(finding.detail, _DETAIL_LENGTH_MAX)
            kept.append(
                replace(finding, message=message, detail=detail, hint=shorten(finding.hint, _DETAIL_LENGTH_MAX))
            )
        elif counts[kind] == FINDINGS_PER_CODE_MAX:
            message = f"further findings of severity {finding.severity} with code {finding.code} are not listed"
            detail = f"There are at least {totals[kind] - counts[kind] + 1:,}."
            kept.append(Finding(finding.code, finding.severity, message, detail))
    return kept


def render_finding(finding: Finding, expand: Callable[[str], str] = str) -> Iterator[str]:
    """Yield the lines of a finding. ``expand`` completes backquoted commands; SQL is not passed to it."""
    subject = f" {finding.subject}" if finding.subject else ""
    database = "" if finding.database is None else f" in database {format_name(finding.database)}"
    yield f"{finding.severity.name}{subject}{database}: {expand(finding.message)} [{finding.code}]"
    if finding.severity is Severity.PASSED:
        return
    yield from (f"  DETAIL: {expand(line)}" for line in finding.detail.splitlines())
    yield from (f"  CONSEQUENCE: {expand(line)}" for line in finding.consequences)
    if finding.action:
        yield f"  AUTOMATIC ACTION: {finding.action}"
    yield f"  HINT: {expand(finding.remedy)}"
    if finding.sql_node is not None:
        yield f"    -- on {finding.sql_node}"
    yield from (f"    {statement};" for statement in finding.sql)
    yield from ("    " + expand(f"`{command}`").strip("`") for command in finding.commands)
    yield "  RUNBOOK: " + expand(f"`{finding.runbook_command}`").strip("`")


@dataclass(frozen=True, slots=True)
class RecoveryState:
    """Progress of a standby. ``wait_event`` is that of the startup process, as ``type/name`` (pg_stat_activity)."""

    received_lsn: int
    replayed_lsn: int
    paused: bool = False
    apply_delay_ms: int = 0
    wait_event: str = ""

    @property
    def awaits_wal(self) -> bool:
        """True if replay has reached the end of the usable WAL."""
        return self.wait_event.endswith(("/RecoveryWalStream", "/RecoveryRetrieveRetryInterval"))

    @property
    def has_conflict(self) -> bool:
        """True if replay waits for a query."""
        # PostgreSQL 19 has renamed the wait for a buffer pin.
        return self.wait_event.startswith(("IPC/RecoveryConflict", "Lock/", "BufferPin/", "Buffer/BufferCleanup"))


@dataclass(frozen=True, slots=True)
class ArchiverState:
    """An archiver that has files to archive. ``failed`` is true if its most recent attempt failed."""

    oldest_file: str
    ready_files: int
    archived_count: int
    failed: bool


@dataclass(frozen=True, slots=True)
class ServerSample:
    """The input of the health checks of a running server."""

    recovery: RecoveryState | None = None
    """None on a primary."""
    archiver: ArchiverState | None = None
    """None if the server does not archive, or no file is ready."""
    stopped_processes: tuple[tuple[str, int], ...] = ()
    """Type and PID of each essential process that a signal or a debugger has stopped."""
    configuration_error: str | None = None
    """An error in a configuration file that makes PostgreSQL reject every reload."""
    missing_locales: tuple[str, ...] = ()
    """The locales of databases that this host lacks."""
    changed_collations: tuple[str, ...] = ()
    """The databases that were created with another version of the collation library than this host has."""
    receiver_error: str | None = None
    """The logged error of a walreceiver that is not running."""
    archiver_error: str | None = None
    """The logged error of an archiver that has files to archive."""
