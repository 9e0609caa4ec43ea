"""The rehearsal and the report of ``holdfast migrate check``."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from holdfast.api.client import ClusterClient
from holdfast.cli.cluster_lookup import read_node_settings
from holdfast.cli.output import format_timestamp
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.formatting import format_bytes, format_duration, pluralize
from holdfast.features.backup.commands.restore import make_scratch_dir, read_backup_settings, show_progress
from holdfast.features.backup.operations import open_cluster
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.migrate.check.rehearsal import RehearsalRequest, rehearse
from holdfast.features.migrate.check.types import CheckReport, QueryChange, Rehearsal
from holdfast.features.migrate.statements import abbreviate
from holdfast.postgres.installation import find_installation
from holdfast.system.account import refuse_root, require_unprivileged
from holdfast.system.file_status import is_directory

_MAX_NOT_COMPARED = 5


class Rehearser:
    """Rehearsals on this host. The constructor raises `ConfigurationError` if no repository is known."""

    def __init__(self, source: str | None, key_file: Path | None, work_dir: Path | None, *, as_json: bool) -> None:
        node = read_node_settings() if source is None else None
        configured = node.get(BackupSettings) if node else BackupSettings()
        self._settings = read_backup_settings(source, None, None) if source else configured
        if self._settings.repository is None:
            raise ConfigurationError("--rehearse needs a backup repository: use --from, or an agent's file as --config")
        if node is not None and is_directory(node.node.state_dir):
            refuse_root(node.node.state_dir, work_dir)  # an agent that runs as root already trusts its server
        else:
            require_unprivileged("--rehearse")
        if key_file is not None:
            self._settings = self._settings.model_copy(update={"key_file": key_file, "key_command": ()})
        self._bin_dir = node.postgres.bin_dir if node else None
        self._work_dir = work_dir
        self._as_json = as_json

    async def run(self, cluster: ClusterClient, request: RehearsalRequest) -> Rehearsal:
        state = await cluster.read_cluster_state()
        async with open_cluster(self._settings, cluster.name, state.cluster_id if state else None) as repository:
            with make_scratch_dir(self._work_dir) as directory, show_progress(hidden=self._as_json) as progress:
                major = repository.record.cluster.major
                installation = find_installation(self._bin_dir, directory / "programs", None, major)
                return await rehearse(request, repository, installation, directory / "copy", progress)


def format_advice(report: CheckReport) -> Iterator[str]:
    """Yield squawk's findings. Those that `holdfast migrate run` handles are grouped by rule."""
    if report.lint_error:
        yield f"The file was not linted: {report.lint_error}"
        return
    handled: dict[tuple[str, str], dict[int, None]] = {}
    yield f"Advice from squawk: {pluralize(len(report.advice), 'finding')}"
    for advice in report.advice:
        if advice.handling is None:
            yield f"  line {advice.line}: {advice.rule}: {advice.message}"
        else:
            handled.setdefault((advice.rule, advice.handling), {})[advice.line] = None
    for (rule, handling), lines in handled.items():
        yield f"  line{'s' * (len(lines) > 1)} {', '.join(map(str, lines))}: {rule}: handled by run ({handling})"


def format_rehearsal(rehearsal: Rehearsal) -> Iterator[str]:
    until = f", restored up to {format_timestamp(rehearsal.restored_until_ms)}" if rehearsal.restored_until_ms else ""
    yield f"Rehearsal of the statements as written, on backup {rehearsal.backup}{until}:"
    for statement in rehearsal.statements:
        yield f"  line {statement.line}: {abbreviate(statement.text)}"
        if statement.error:
            yield f"    FAILED: {statement.error}"
            return
        yield f"    takes {format_duration(statement.duration_ms)}"
        for mode in dict.fromkeys(statement.locks.values()):
            names = ", ".join(name for name, other in statement.locks.items() if other == mode)
            yield f"    holds {mode} on {names}{' (sampled)' * statement.are_locks_sampled}"
        for table, size_bytes in statement.rewritten_bytes.items():
            yield f"    rewrites {table} ({format_bytes(size_bytes)})"
        if statement.built_indexes:
            yield f"    builds {', '.join(statement.built_indexes)}"
    counts = Counter(query.change.replace("_", " ") for query in rehearsal.queries)
    yield ""
    yield f"Top statements: {', '.join(f'{text}: {count}' for text, count in counts.items()) or 'none are recorded'}"
    yield from (f"  {note}" for note in rehearsal.notes)
    for change in (QueryChange.FAILS, QueryChange.PLAN_CHANGED, QueryChange.NOT_COMPARED):
        queries = [query for query in rehearsal.queries if query.change is change]
        shown = queries[:_MAX_NOT_COMPARED] if change is QueryChange.NOT_COMPARED else queries
        for query in shown:
            usage = f"{pluralize(query.calls, 'call')} by {query.user}"
            yield f"  {change.replace('_', ' ')} ({usage}): {abbreviate(query.text, 200)}"
            if query.before and query.after:
                yield f"    before (cost {query.before.cost:,.0f}): {query.before.outline}"
                yield f"    after (cost {query.after.cost:,.0f}): {query.after.outline}"
            else:
                yield f"    {query.error}"
        if len(shown) < len(queries):
            yield f"  and {len(queries) - len(shown)} more that are not compared; --json lists them"
