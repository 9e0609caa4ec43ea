"""Diagnostic snapshot of PostgreSQL's statistics views, the kernel and the processes.

A source that cannot be read is represented by its error.
"""

import asyncio
import base64
import contextlib
import json
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

import psutil
from pydantic import JsonValue

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.secret import redact_text
from holdfast.features.incident.timeouts import DIAGNOSTICS_TIMEOUT_MS
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.client_sessions import build_query_text_sql
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession
from holdfast.system.priority import AGENT_UNIT
from holdfast.system.tasks import cancel_and_wait

_MAX_ROWS = 2000
_MAX_QUERY_CHARACTERS = 2048
_MAX_TEXT_BYTES = 64 * 1024
_MAX_KERNEL_LOG_BYTES = 256 * 1024
_KERNEL_RECORD_BYTES = 8192
_MAX_PROCESSES = 5000
_MAX_COMMAND_CHARACTERS = 500
_PRESSURE_RESOURCES = ("cpu", "io", "memory")
_PROC_FILES = ("loadavg", "meminfo", "diskstats", "mounts", "uptime", "vmstat")
_CGROUP_FILES = (
    "memory.current", "memory.max", "memory.high", "memory.events", "memory.stat", "memory.swap.current",
    "pids.current", "pids.max", "cpu.max", "cpu.stat", "io.stat", "cpu.pressure", "io.pressure", "memory.pressure",
)  # fmt: skip
_VIEW_QUERIES: Mapping[str, str] = {
    "activity": "SELECT cut.*, extract(epoch FROM clock_timestamp() - a.query_start) AS query_s, "
    "extract(epoch FROM clock_timestamp() - a.xact_start) AS xact_s FROM pg_stat_activity a, "
    f"jsonb_populate_record(a, jsonb_build_object('query', {build_query_text_sql(_MAX_QUERY_CHARACTERS)})) AS cut",
    "locks": "SELECT *, CASE WHEN NOT granted THEN pg_blocking_pids(pid) END AS blocked_by FROM pg_locks "
    "ORDER BY granted",
    "replication": "SELECT * FROM pg_stat_replication",
    "walreceiver": "SELECT * FROM pg_stat_wal_receiver",
    "slots": "SELECT * FROM pg_replication_slots",
    "prepared": "SELECT * FROM pg_prepared_xacts",
    "databases": "SELECT * FROM pg_stat_database",
    "writer": "SELECT * FROM pg_stat_bgwriter",
    "archiver": "SELECT * FROM pg_stat_archiver",
    "progress_vacuum": "SELECT * FROM pg_stat_progress_vacuum",
    "settings": "SELECT name, setting, source, pending_restart FROM pg_settings WHERE source NOT IN ('default', "
    "'override', 'client') AND name NOT IN ('primary_conninfo', 'ssl_passphrase_command')",
}
_TABLE_STATS_QUERY = (
    "SELECT schemaname, relname, seq_scan, seq_tup_read, idx_scan, n_live_tup, n_dead_tup, last_analyze, "
    "last_autoanalyze FROM pg_stat_user_tables WHERE seq_tup_read > 0 ORDER BY seq_tup_read DESC LIMIT 50"
)
_LOGIN_TIME_FRACTION = 0.3
"""Fraction of the timeout allowed for opening a new connection."""
_FALLBACK_SESSION = "slots"
"""Agent session that is normally open on a primary."""
_MAX_DATABASES = 3
"""Number of databases, busiest first, whose table statistics are read."""
_AS_JSON = "SELECT coalesce(json_agg(t), '[]')::text FROM (SELECT * FROM ({query}) v LIMIT {rows}) t"


async def take_diagnostic_snapshot(
    instance: Instance, reason: str, *, kernel_log: bool, secrets: bool
) -> Mapping[str, JsonValue]:
    """Take a snapshot within `DIAGNOSTICS_TIMEOUT_MS`. Never raises. ``secrets`` disables redaction."""
    started_s = time.monotonic()
    deadline_s = DIAGNOSTICS_TIMEOUT_MS / 1000
    at_ms = round(time.time() * 1000)
    result: dict[str, JsonValue] = {"format": 1, "node": instance.node, "reason": reason, "at_ms": at_ms}
    host_task = asyncio.create_task(_collect_host_state(instance, deadline_s, kernel_log=kernel_log))
    if instance.running:
        result["server"] = await _collect_server_state(instance, deadline_s, secrets=secrets)
    else:
        result["server"] = {"skipped": "PostgreSQL is not running"}
    result |= await host_task
    result["duration_ms"] = round((time.monotonic() - started_s) * 1000)
    return result


def serialize_snapshot(snapshot: Mapping[str, JsonValue]) -> bytes:
    return json.dumps(snapshot, indent=1).encode()


async def _collect_server_state(instance: Instance, deadline_s: float, *, secrets: bool) -> dict[str, JsonValue]:
    """Query each view until the timeout, in an existing agent session until a new one is ready.

    A server that accepts no connections is about to be fenced, so its sessions may be gone when the login times out.
    """
    result: dict[str, JsonValue] = {}
    expires_s = time.monotonic() + deadline_s
    login_timeout_ms = deadline_s * 1000 * _LOGIN_TIME_FRACTION
    new_session = instance.new_session()
    existing_session = instance.get_session(_FALLBACK_SESSION)
    login = asyncio.create_task(_is_responsive(new_session, login_timeout_ms))
    try:
        if not await _is_responsive(existing_session, login_timeout_ms):
            await login
        for name, query in _VIEW_QUERIES.items():
            remaining_ms = (expires_s - time.monotonic()) * 1000
            if remaining_ms <= 0:
                result[name] = {"skipped": "timeout"}
                continue
            session = new_session if login.done() and login.result() else existing_session
            result[name] = await _query_view(session, query, remaining_ms, secrets=secrets)
        is_connected = await login
    finally:
        await cancel_and_wait(login)
        await new_session.close()
    result["tables"] = await _collect_table_stats(instance, result["activity"], expires_s) if is_connected else {}
    return result


async def _is_responsive(session: SuperuserSession, deadline_ms: float) -> bool:
    try:
        await session.fetch("SELECT", deadline_ms=deadline_ms)
    except PostgresError:
        return False
    return True


async def _collect_table_stats(instance: Instance, activity: JsonValue, expires_s: float) -> dict[str, JsonValue]:
    rows = [row for row in activity if isinstance(row, dict)] if isinstance(activity, list) else []
    busy = Counter(str(row["datname"]) for row in rows if row.get("state") == "active" and row.get("datname"))
    result: dict[str, JsonValue] = {}
    for database, _ in busy.most_common(_MAX_DATABASES):
        remaining_ms = (expires_s - time.monotonic()) * 1000
        if remaining_ms <= 0:
            result[database] = {"skipped": "timeout"}
            continue
        session = new_admin_session(instance, database)
        try:
            result[database] = await _query_view(session, _TABLE_STATS_QUERY, remaining_ms, secrets=True)
        finally:
            await session.close()
    return result


async def _query_view(session: SuperuserSession, query: str, deadline_ms: float, *, secrets: bool) -> JsonValue:
    try:
        ((text,),) = await session.fetch(_AS_JSON.format(query=query, rows=_MAX_ROWS), deadline_ms=deadline_ms)
    except PostgresError as error:
        return {"error": str(error)}
    rows: JsonValue = json.loads(text)
    if not secrets and isinstance(rows, list):
        for row in rows:
            if isinstance(row, dict) and isinstance(row.get("query"), str):
                row["query"] = redact_text(str(row["query"]))
            if isinstance(row, dict) and isinstance(row.get("setting"), str):
                row["setting"] = redact_text(str(row["setting"]))
    return rows


async def _collect_host_state(instance: Instance, deadline_s: float, *, kernel_log: bool) -> dict[str, JsonValue]:
    """Read the host's state in a thread, because a hung file system also blocks reads in /proc."""
    pid = instance.postmaster_pid
    control = instance.layout.data_dir / "global" / "pg_control"
    readers: dict[str, Callable[[], JsonValue]] = {
        "kernel": _read_kernel_state,
        "processes": lambda: _list_processes(pid),
        "control": lambda: _read_control_file(control),
    }
    if kernel_log:
        readers["kernel_log"] = _read_kernel_log
    result: dict[str, JsonValue] = {}
    for name, read in readers.items():
        try:
            result[name] = await instance.disk.call(f"snapshot {name}", read, round(deadline_s * 1000))
        except (PostgresError, OSError, psutil.Error) as error:
            result[name] = {"error": str(error)}
    return result


def _read_control_file(path: Path) -> JsonValue:
    return {"pg_control_base64": base64.b64encode(path.read_bytes()).decode()}


def _read_kernel_state() -> JsonValue:
    result: dict[str, JsonValue] = {
        "release": os.uname().release,
        "boot_id": _read_text(Path("/proc/sys/kernel/random/boot_id")),
    }
    result["pressure"] = {resource: _read_text(Path("/proc/pressure", resource)) for resource in _PRESSURE_RESOURCES}
    result |= {name: _read_text(Path("/proc", name)) for name in _PROC_FILES}
    result["cgroup"] = _read_cgroup()
    return result


def _read_cgroup() -> JsonValue:
    """Read the limits and pressure of the agent's cgroup, which PostgreSQL normally shares."""
    membership = _read_text(Path("/proc/self/cgroup"))
    line = next((line for line in (membership or "").splitlines() if line.startswith("0::")), None)
    if line is None:
        return {"groups": membership}
    cgroup = Path("/sys/fs/cgroup") / line.removeprefix("0::").lstrip("/")
    if cgroup.parent.name == AGENT_UNIT:  # PostgreSQL is in another subgroup
        cgroup = cgroup.parent
    return {"group": line, **{name: text for name in _CGROUP_FILES if (text := _read_text(cgroup / name)) is not None}}


def _read_text(path: Path) -> str | None:
    try:
        with path.open("rb") as file:
            return file.read(_MAX_TEXT_BYTES).decode(errors="replace")
    except OSError:
        return None


def _list_processes(postmaster_pid: int | None) -> JsonValue:
    """List all processes. Only PostgreSQL's command lines are included, because others may contain secrets."""
    result: list[JsonValue] = []
    attributes = ["pid", "ppid", "name", "status", "username", "num_threads", "cpu_times", "memory_info", "create_time"]
    for process in psutil.process_iter(attributes):
        if len(result) >= _MAX_PROCESSES:
            break
        info = process.info
        entry: dict[str, JsonValue] = {name: info[name] for name in attributes[:6]}
        if info["cpu_times"] is not None and info["memory_info"] is not None:
            entry |= {"cpu_user_s": info["cpu_times"].user, "cpu_system_s": info["cpu_times"].system}
            entry |= {"resident_bytes": info["memory_info"].rss, "since_s": info["create_time"]}
        if postmaster_pid is not None and postmaster_pid in (info["pid"], info["ppid"]):
            with contextlib.suppress(psutil.Error):
                entry["title"] = redact_text(" ".join(process.cmdline()))[:_MAX_COMMAND_CHARACTERS]
            entry["waits_in"] = _read_text(Path(f"/proc/{info['pid']}/wchan"))
        result.append(entry)
    return result


def _read_kernel_log() -> JsonValue:
    """Read the tail of the kernel log, one record per read (Documentation/ABI/testing/dev-kmsg)."""
    records: list[str] = []
    size_bytes = 0
    descriptor = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        while True:
            try:
                raw = os.read(descriptor, _KERNEL_RECORD_BYTES)
            except BlockingIOError:
                break
            except BrokenPipeError:
                continue  # the record was overwritten; the next read returns the following one
            records.append(raw.decode(errors="replace").rstrip())
            size_bytes += len(raw)
            while size_bytes > _MAX_KERNEL_LOG_BYTES and records:
                size_bytes -= len(records.pop(0).encode()) + 1
    finally:
        os.close(descriptor)
    return list(records)
