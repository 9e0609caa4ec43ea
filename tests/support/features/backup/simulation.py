"""Models of pgBackRest, of PostgreSQL's programs and of recovery, which follow their manuals.

With them, a whole restore takes milliseconds, and a fault can be placed anywhere. The repository's own records and the
restored files are real. ``tests/integration/features/backup`` runs the same code with the real programs.
"""

import asyncio
import os
import re
import shutil
import stat
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from psycopg import sql

from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup.configuration import ConfigurationVersion, StoredConfiguration, write_configuration
from holdfast.features.backup.pgbackrest import PgBackRest
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.types import BackupKind, BackupRecord, BackupSource, ClusterIdentity, RepositoryRecord
from holdfast.features.incident.manifest import CaptureManifest, CaptureState
from holdfast.postgres.config import ConfigWriter, RuntimeConfig
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.wal.timelines import format_history_name, parse_history, parse_segment_number
from tests.support.features.backup.history import ARCHIVE, RECORDS, SIZE, Record, at, make_backup, name, render_segment

START_S = 2000
"""The Unix time at which each test begins."""
COPY_S = 3
"""The time that the files of a backup take. Nothing else takes any."""
UNUSABLE = "unusable"
"""A server does not start if its configuration contains this word."""
_AGENT_FILE = """
node = {{name = "n1", state_dir = "{0}/state"}}
api = {{port = 1, token_file = "/nowhere"}}
dcs = {{endpoints = ["http://127.0.0.1:1"]}}
[postgres]
data_dir = "{0}/data"
port = 5432
socket_dir = "/tmp"
superuser_password_file = "{0}/superuser"
replication_password_file = "{0}/replication"
"""
_CONTROL_FILE = """identity
Database cluster state: in production
Latest checkpoint's TimeLineID: 3
Latest checkpoint location: {checkpoint}
Latest checkpoint's REDO location: {checkpoint}
Min recovery ending loc's timeline: 0
Minimum recovery ending location: 0/0
Bytes per WAL segment: {size}
wal_log_hints setting: on
"""
SYSTEM_IDENTIFIER = str(int.from_bytes(b"identity", "little"))


def render_control_file(checkpoint: Lsn) -> str:
    """Return a control file, which is also the output of pg_controldata."""
    return _CONTROL_FILE.format(checkpoint=checkpoint, size=SIZE)


def build_capture(end: WalPosition | None) -> CaptureManifest:
    return CaptureManifest("n2", "00000001", 3, "", CaptureTrigger.REWIND, CaptureState.COMPLETE, 0, "", end_of_wal=end)


def write_files(directory: Path, files: Mapping[str, str | bytes]) -> None:
    for relative, content in files.items():
        (directory / relative).parent.mkdir(parents=True, exist_ok=True)
        (directory / relative).write_bytes(content.encode() if isinstance(content, str) else content)


def list_tree(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


@dataclass
class Engine:
    """pgBackRest. Each public method replaces that of `PgBackRest`."""

    simulation: Simulation
    backups: list[BackupRecord] = field(default_factory=list)
    segments: set[str] = field(default_factory=set)
    contents: dict[str, bytes] = field(default_factory=dict)
    """The history files, and segments that differ from what was written."""
    faults: dict[str, Exception] = field(default_factory=dict)
    """The errors of reading segments and backups, by name."""
    delays: dict[str, int] = field(default_factory=dict)
    """The iterations of the event loop that fetching a segment takes, by name."""
    files: dict[str, str] = field(default_factory=dict)
    """The content of every backup."""
    tablespaces: dict[str, str] = field(default_factory=dict)
    reads: list[str] = field(default_factory=list)
    """The names of the backups and WAL files that were read."""
    restored: BackupRecord | None = None

    async def initialize(self, source: BackupSource) -> None: ...

    async def backup(self, source: BackupSource, kind: BackupKind, progress: Callable[[float], None]) -> BackupRecord:
        """Take a backup in segment 9, which needs an event loop with simulated time."""
        started_ms = round(1000 * self.simulation.now_s)
        progress(0.5)
        await asyncio.sleep(COPY_S)
        self.simulation.now_s += COPY_S
        times = {"started_ms": started_ms, "finished_ms": started_ms + 1000 * COPY_S}
        self.backups.append(make_backup(f"taken-{len(self.backups)}", 3, 9, 9, kind=kind, **times))
        self._read("backup")
        return self.backups[-1]

    async def push_wal(self, path: Path) -> None:
        if path.name in self.faults:
            raise self.faults[path.name]
        self.contents[path.name] = Path.read_bytes(path)
        if path.suffix != ".history":
            self.segments.add(path.name)

    async def list_backups(self) -> list[BackupRecord]:
        return list(self.backups)

    async def list_labels(self) -> set[str]:
        return {backup.label for backup in self.backups}

    async def list_wal(self) -> set[str]:
        return set(self.segments)

    async def read_tablespaces(self, label: str) -> dict[str, str]:
        return self.tablespaces

    async def verify(self) -> tuple[set[str], int]:
        intact_count = 0 if self.segments & self.faults.keys() else len(self.segments)
        return await self.list_labels() - self.faults.keys(), intact_count

    async def expire(self, labels: Collection[str]) -> None:
        self.backups = [backup for backup in self.backups if backup.label not in labels]

    async def fetch_wal(self, name: str, target: Path) -> bool:
        for _ in range(self.delays.get(name, 0)):
            await asyncio.sleep(0)
        self._read(name)
        content = self.contents.get(name)
        if content is None and name in self.segments:
            content = render_segment(name, parse_segment_number(name, SIZE), self.simulation.records)
        if content is not None:
            write_files(target.parent, {target.name: content})
        return content is not None

    async def restore(
        self,
        label: str,
        data_dir: Path,
        tablespace_dir: Path,
        progress: Callable[[float], None],
        *,
        locations: Mapping[str, Path] | None = None,
        working_dir: Path | None = None,
    ) -> None:
        assert not os.listdir(data_dir)
        write_files(data_dir, self.files)
        self._read(label)
        (data_dir / "pg_tblspc").mkdir()
        for oid in self.tablespaces:
            location = (locations or {}).get(oid, tablespace_dir / oid)
            write_files(location, {"PG_17/table": ""})
            (data_dir / "pg_tblspc" / oid).symlink_to(location)
        self.restored = next(backup for backup in self.backups if backup.label == label)
        self.simulation.now_s += COPY_S
        progress(1)

    def _read(self, name: str) -> None:
        self.simulation.on_step()
        self.reads.append(name)
        if name in self.faults:
            raise self.faults[name]


class Server(IsolatedServer):
    """A server that recovers, from the archive or from pg_wal, and then gives scripted answers."""

    simulation: Simulation
    settings: Mapping[str, str] = {}
    is_running = False
    replayed: Sequence[Record] = ()

    def spawn(self, settings: Mapping[str, str], options: Sequence[str] = ()) -> Any:
        self.simulation.on_step()
        self.simulation.server = self
        self.settings = settings
        self.is_running = True
        self.postmaster = Mock(exited=AsyncMock())
        self._segments: dict[int, bytes] = {}
        self._open: dict[tuple[str, str], _Session] = {}

    async def wait_until_ready(self) -> None:
        assert stat.S_IMODE(self.data_dir.stat().st_mode) == 0o700
        assert not {"postmaster.pid", "standby.signal", "tablespace_map"} & set(os.listdir(self.data_dir))
        assert UNUSABLE not in (self.data_dir / "postgresql.conf").read_text()
        if self.simulation.fatal_error is not None:
            raise PostgresError(self.simulation.fatal_error)
        if (self.data_dir / "recovery.signal").exists():
            await self._recover_from_archive()
        else:
            await self._recover_from_crash()

    async def _recover_from_crash(self) -> None:
        control_file = self.data_dir / "global" / "pg_control"
        end_lsn = Lsn.parse(re.findall(r"REDO location: (.*)", control_file.read_text())[0])
        assert stat.S_IMODE((self.data_dir / "pg_tblspc").stat().st_mode) == 0o500
        for record in self.simulation.list_records(end_lsn):
            path = self.data_dir / "pg_wal" / ARCHIVE.get_segment_name(record.lsn // SIZE)
            if record.lsn in self.simulation.invalid_lsns or not path.exists():
                break
            self.replayed = [*self.replayed, record]
            end_lsn = record.end_lsn
        control_file.write_text(render_control_file(end_lsn))

    async def _recover_from_archive(self) -> None:
        simulation = self.simulation
        timeline = int(self.settings["recovery_target_timeline"])
        history_file = self.data_dir / "pg_wal" / format_history_name(timeline)
        assert not await self._restore_file(history_file.name)
        assert history_file.exists() == (timeline > 1)
        history = history_file.read_text() if timeline > 1 else ""
        end_lsn = await self._replay([timeline, *(switch.timeline for switch in reversed(parse_history(history)))])
        entry = f"{timeline}\t{Lsn(end_lsn - simulation.shortfall_bytes)}\tno reason\n"
        if simulation.is_promoted:
            history_file.with_name(format_history_name(timeline + 1)).write_text(f"{history}\n{entry}".lstrip())
        self._log(simulation.stop_message)
        if times := [record for record in self.replayed if record.manager == "Transaction"]:
            self._log(f"last completed transaction was at log time {_get_time(times[-1])}")
        (self.data_dir / "recovery.signal").unlink()

    async def _replay(self, timelines: list[int]) -> int:
        assert self.simulation.engine.restored is not None
        is_inclusive = self.settings["recovery_target_inclusive"] == "on"
        lsn = Lsn.parse(self.settings.get("recovery_target_lsn", "FF/0"))
        moment = datetime.fromisoformat(self.settings.get("recovery_target_time", "9999-01-01 00:00Z"))
        for record in self.simulation.list_records(self.simulation.engine.restored.start_lsn):
            if not await self._read_record(record, timelines):
                break
            if record.manager == "Transaction" and _get_time(record) > moment:
                return record.lsn
            if record.lsn >= lsn and not is_inclusive:
                return record.lsn
            if record.redirected:
                assert bytes(self._segments[p // SIZE][p % SIZE] for p in record.positions) == record.redirected
                write_files((self.data_dir / "pg_tblspc" / record.description.split()[1]).readlink(), {"PG_17/t": ""})
            self.replayed = [*self.replayed, record]
            if record.lsn >= lsn:
                return record.end_lsn
        raise PostgresError("FATAL:  recovery ended before configured recovery target was reached")

    async def _read_record(self, record: Record, timelines: list[int]) -> bool:
        for number in sorted({record.lsn // SIZE, (record.end_lsn - 1) // SIZE} - self._segments.keys()):
            for timeline in timelines:
                if content := await self._restore_file(name(timeline, number)):
                    assert content.startswith(name(timeline, number).encode())
                    self._segments[number] = content
                    break
            else:
                return False
        if record.lsn in self.simulation.invalid_lsns:
            self._log(f"incorrect resource manager data checksum in record at {record.lsn}")
        return record.lsn not in self.simulation.invalid_lsns

    async def _restore_file(self, file_name: str) -> bytes:
        """Act like the ``restore_command``, without the cost of a shell."""
        requests = os.open(self.work_dir / "requests", os.O_WRONLY | os.O_NONBLOCK)
        answers = os.open(self.work_dir / "answers", os.O_RDONLY | os.O_NONBLOCK)
        is_answered = asyncio.Event()
        asyncio.get_running_loop().add_reader(answers, is_answered.set)
        try:
            os.write(requests, f"{file_name}\n".encode())
            await is_answered.wait()
            answer = os.read(answers, 100)
        finally:
            asyncio.get_running_loop().remove_reader(answers)
            os.close(requests)
            os.close(answers)
        self.simulation.on_step()
        return (self.work_dir / "segment").read_bytes() if answer == b"y\n" else b""

    def _log(self, message: str) -> None:
        with self.log_file.open("a") as file:
            file.write(f"LOG:  {message}\n")

    async def connect(self, database: str = "postgres", user: str = "postgres", settings: object = None) -> Any:
        assert self.is_running
        session = self._open.get((database, user))
        if session is None or session.is_closed:
            session = self._open[database, user] = _Session(self.simulation, database, user)
        return session

    def require_alive(self) -> None:
        if not self.is_running:
            raise PostgresError("the server has exited")

    async def shut_down(self) -> None:
        self.simulation.on_step()
        self.is_running = False

    async def kill(self) -> None:
        self.is_running = False


def _get_time(record: Record) -> datetime:
    return datetime.fromisoformat(re.findall(r"(\S+ \S+) UTC", record.description)[0]).replace(tzinfo=UTC)


@dataclass
class _Cursor:
    description: list[tuple[Any, ...]]

    @property
    def rowcount(self) -> int:
        return len(self.description)

    async def fetchone(self) -> tuple[Any, ...] | None:
        return next(iter(self.description), None)

    async def fetchall(self) -> list[tuple[Any, ...]]:
        return self.description


@dataclass
class _Session:
    simulation: Simulation
    database: str
    user: str
    is_closed: bool = False

    @property
    def info(self) -> Mock:
        return Mock(dbname=self.database)

    @property
    def pgconn(self) -> _Session:
        return self

    def encrypt_password(self, password: bytes, role: bytes, method: bytes) -> bytes:
        return b"hash of " + password

    async def execute(self, query: str | bytes | sql.Composable, parameters: Sequence[object] = ()) -> _Cursor:
        assert not self.is_closed
        text = query.as_string() if isinstance(query, sql.Composable) else os.fsdecode(query)
        text += "".join(f" -- {parameter}" for parameter in parameters)
        self.simulation.statements.append((self.database, self.user, text))
        answer = next((answer for key, answer in reversed(self.simulation.answers.items()) if key in text), [])
        if isinstance(answer, Exception):
            raise answer
        return _Cursor(answer)

    async def close(self) -> None:
        self.is_closed = True

    async def __aenter__(self) -> _Session:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Simulation:
    """A repository with `ARCHIVE`, and an empty node. Tests change the attributes."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.node_dir = root / "node"
        self.agent_file = self.node_dir / "agent.toml"
        self.settings = BackupSettings(repository=str(root / "repository"))
        self.now_s: float = START_S
        self.engine = Engine(self)
        self.engine.files = {
            "PG_VERSION": "17",
            "global/pg_control": render_control_file(at(8.2)),
            "postgresql.conf": "work_mem = 2MB",
            "pg_hba.conf": "",
        }
        self.records = list(RECORDS)
        self.invalid_lsns: set[int] = set()
        self.server: Server
        """The one that was started last."""
        self.fatal_error: str | None = None
        self.stop_message = "recovery stopping at the target"
        self.is_promoted = True
        self.shortfall_bytes = 0
        """The distance before its target at which a faulty server ends recovery."""
        self.answers: dict[str, list[tuple[Any, ...]] | Exception] = {}
        """The results of the statements that contain a key. The last match applies."""
        self.statements: list[tuple[str, str, str]] = []
        """The database, the role and the text of each statement."""
        self.results: dict[str, ProgramResult] = {}
        """The results of programs, by name, in place of the normal ones."""
        self.unlogged = AsyncMock(return_value=[])
        self.free_bytes = 2**40
        self.on_step: Callable[[], None] = lambda: None
        """Called at each use of the repository's files, of a program or of the server."""
        self.stages: dict[str, list[float | None]] = {}
        (root / "repository").mkdir()
        files = {"agent.toml": _AGENT_FILE.format(self.node_dir), "superuser": "first", "replication": "second"}
        write_files(self.node_dir, files)
        self.set_cluster("0a", 17)

    def set_cluster(self, cluster_id: str, major: int, created_ms: int = 0, cluster_name: str = "main") -> None:
        """Begin another part of the repository, and install its version of PostgreSQL."""
        self.installation = Installation(Path("/simulated"), (major, 0), "system")
        cluster = ClusterIdentity(cluster_name, cluster_id, SYSTEM_IDENTIFIER, major, SIZE)
        record = RepositoryRecord(cluster, PgBackRest.name, created_ms)
        store = open_store(self.settings).descend(f"{cluster_name}-{cluster_id}")
        write_files(Path(store.url), {"repository.json": record.to_json()})
        self.repository = Repository(record, store, PgBackRest(self.settings, store, None, self.root))

    async def set_archive(self, archive: Archive) -> None:
        for directory in ("backups", "timelines", "progress"):
            shutil.rmtree(Path(self.repository.store.url, directory), ignore_errors=True)
        self.engine.backups = list(archive.backups)
        self.engine.segments = set(archive.segments)
        for backup in archive.backups:
            await self.repository.add_backup(backup)
        await self.repository.write_history(archive.history)
        if archive.mark is not None:
            await self.repository.write_archive_state(archive.mark)

    async def store_configuration(self, segments: float, stored: StoredConfiguration, timeline: int = 0) -> str:
        """Store a version at a point, by default of the committed history, and return the name of its object."""
        position = WalPosition(timeline or (1 if segments <= 5.5 else 3), at(segments))
        version = ConfigurationVersion.build(stored, position, round(1000 * segments))
        await write_configuration(self.repository, version, stored)
        return f"configuration/{version.name}"

    def save_node(self, end: WalPosition) -> Path:
        """Return the data directory of a crashed node. It has the WAL since its checkpoint in segment 8."""
        segments = {f"pg_wal/{name(3, n)}": render_segment(name(3, n), n, []) for n in range(8, end.lsn // SIZE + 2)}
        others = {"pg_wal/00000003.history": ARCHIVE.history.text, "postmaster.pid": "", "standby.signal": ""}
        others["pg_twophase/00000001"] = ""
        write_files(self.root / "saved", {**self.engine.files, **segments, **others})
        return self.root / "saved"

    def read_node_settings(self, sections: str = "", node: str = "n1", **postgres: object) -> NodeSettings:
        settings = parse_settings(self.agent_file.read_text().replace('"n1"', f'"{node}"') + sections, NodeSettings, "")
        return settings.model_copy(update={"postgres": settings.postgres.model_copy(update=postgres)})

    def build_instance(self, **postgres: object) -> Instance:
        settings = self.read_node_settings("", "n1", **postgres)
        return Instance(settings.postgres, "n1", self.installation, settings.timeouts, settings.node.state_dir)

    def progress(self, stage: str, fraction: float | None) -> None:
        self.stages.setdefault(stage, []).append(fraction)

    def list_records(self, start_lsn: int) -> list[Record]:
        return sorted((record for record in self.records if record.lsn >= start_lsn), key=lambda record: record.lsn)

    async def run_waldump(
        self, installation: Installation, user: object, arguments: list[str], on_record: Callable[[str], None]
    ) -> tuple[int, str]:
        if result := self.results.get("pg_waldump"):
            return result.status, result.stderr
        options = dict(zip(arguments[::2], arguments[1::2], strict=True))
        start = Lsn.parse(options["-s"])
        end = Lsn.parse(options["-e"])
        for number in range(start // SIZE, (end - 1) // SIZE + 1):
            assert name(int(arguments[-1][:8], 16), number) in os.listdir(options["-p"])
        records = [record for record in self.list_records(start) if record.end_lsn <= end]
        is_padding = any(r.description == "SWITCH" and r.lsn < start < at(r.lsn // SIZE + 1) for r in self.records)
        if is_padding or not records or records[0].lsn in self.invalid_lsns:
            return 1, f"pg_waldump: error: could not find a valid record after {start}"
        previous = records[0]
        for record in records:
            if record.lsn in self.invalid_lsns:
                return 1, f"pg_waldump: error: error in WAL record at {previous.lsn}: bad checksum at {record.lsn}"
            if options.get("-r", record.manager) == record.manager:
                header = f"rmgr: {record.manager} len (rec/tot): 32/32, tx: {record.xid}, lsn: {record.lsn}, prev 0/0"
                on_record(f"{header}, desc: {record.description}")
            previous = record
        return 0, ""

    async def run_executable(self, arguments: Sequence[str], user: object, **_: object) -> ProgramResult:
        self.on_step()
        program = Path(arguments[0]).name
        data_dir = Path(next(argument for argument in arguments[1:] if argument.startswith("/")))
        if program in self.results:
            return self.results[program]
        if program == "pg_controldata":
            return ProgramResult(0, (data_dir / "global" / "pg_control").read_text(), "")
        if program == "postgres":
            is_usable = UNUSABLE not in (data_dir / "postgresql.conf").read_text()
            is_usable &= stat.S_IMODE(os.stat(data_dir).st_mode) == 0o700
            return ProgramResult(1, "", "FATAL:  no socket created for listening" if is_usable else "FATAL:  invalid")
        assert program in ("initdb", "pg_checksums")
        assert not (hasattr(self, "server") and self.server.is_running)
        return ProgramResult(0, "", "")

    async def check_configuration(self, instance: Instance, writer: ConfigWriter, installation: Installation) -> None:
        self.on_step()
        files = [(instance.layout.data_dir / file).read_text() for file in ("postgresql.conf", "postgresql.auto.conf")]
        if UNUSABLE in "".join((*files, writer.render(RuntimeConfig()), writer.render_hba())):
            raise ConfigurationError("the trial start failed")


async def run_inline[T](function: Callable[..., T], /, *arguments: object, **keywords: object) -> T:
    """Replace a call in a thread, which costs more than the work and cannot be used in simulated time."""
    return function(*arguments, **keywords)


@pytest.fixture
async def simulation(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Simulation]:
    """Yield a `Simulation` whose models have taken the place of the programs. The process is not root."""
    with tempfile.TemporaryDirectory(prefix="holdfast-") as directory:
        simulation = Simulation(Path(directory))
        replacements = {
            "postgres.installation.choose_installation": lambda *_: simulation.installation,
            "postgres.isolated_server.IsolatedServer": Server,
            "postgres.isolated_server.kill_programs_in": lambda _: None,
            "postgres.programs.run_executable": simulation.run_executable,
            "features.backup.archived_wal.run_waldump": simulation.run_waldump,
            "system.disk.DiskExecutor.call": lambda _, purpose, function, deadline_ms: run_inline(function),
            "features.backup.repository.find_pgbackrest_problem": lambda *_, **__: None,
            "features.backup.restore.list_unlogged_relations": simulation.unlogged,
            "features.backup.restored_configuration.check_configuration": simulation.check_configuration,
        }
        for target, replacement in replacements.items():
            monkeypatch.setattr(f"holdfast.{target}", replacement)
        for method, value in vars(Engine).items():
            if callable(value) and not method.startswith("_"):
                monkeypatch.setattr(PgBackRest, method, getattr(simulation.engine, method))
        monkeypatch.setattr(Server, "simulation", simulation, raising=False)
        monkeypatch.setattr(asyncio, "to_thread", run_inline)
        monkeypatch.setattr(time, "time", lambda: simulation.now_s)
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() or 65534)
        statvfs = os.statvfs
        monkeypatch.setattr(os, "statvfs", lambda path: _resize(statvfs(path), simulation.free_bytes))
        await simulation.set_archive(ARCHIVE)
        yield simulation


def _resize(status: os.statvfs_result, free_bytes: int) -> os.statvfs_result:
    return os.statvfs_result((1, 1, 2**40, free_bytes, free_bytes, *status[5:]))
