"""pgBackRest (https://pgbackrest.org/command.html). Scheduling and continuity of the archive are not its concern."""

import hashlib
import json
import re
import struct
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final

from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.secret import Secret
from holdfast.core.model.session_options import build_options
from holdfast.features.backup.engines.options import build_storage_options, build_variables, extract_error
from holdfast.features.backup.engines.programs import find_program
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import ObjectStore
from holdfast.features.backup.types import BackupKind, BackupRecord, BackupSource
from holdfast.postgres.programs import ProgramResult, run_executable
from holdfast.postgres.session import SUPERUSER_SETTINGS
from holdfast.postgres.wal.shutdown_checkpoint import compute_crc32c
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.file_status import path_exists
from holdfast.system.files import write_atomically

ProgressCallback = Callable[[float], None]
"""Receives the completed fraction, from 0 to 1."""

STANZA: Final = "holdfast"
_TYPES: Final = {BackupKind.FULL: "full", BackupKind.DIFFERENTIAL: "diff", BackupKind.INCREMENTAL: "incr"}
_KEEP_ALL: Final = 9_999_999
_NOT_IN_ARCHIVE_STATUS: Final = 1
_PROGRESS: Final = re.compile(r", (\d+(?:\.\d+)?)%\)")
_LABEL: Final = re.compile(r"backup/[^/]+/(\d{8}-\d{6}F[^/]*)/")
_SEGMENT: Final = re.compile(r"/([0-9A-F]{24})-[0-9a-f]{40}(?:\.\w+)?$")
_DAMAGE: Final = re.compile(
    r"\A\[(026|029|045|055|075|095)\]|\b(Checksum|Format|JsonFormat|ArchiveDuplicate|FileMissing|Crypto)Error\b"
)
"""The errors, by number or name (src/build/error/error.yaml), that describe the content of a repository."""
_VALID_BACKUP: Final = re.compile(r"backup: (\S+), status: valid, total files checked: (\d+), total valid files: \2\b")
_VALID_WAL: Final = re.compile(r"\bstatus: ok\s+archiveId: \S+, total WAL checked: (\d+), total valid WAL: \1\b")
_CONTROL_HEADER: Final = struct.Struct("=QII200xI8xI56x")
"""``ControlFileData`` up to its CRC: the system ID, control and catalog versions, block size and segment size."""
_BLOCK_BYTES: Final = 8192


@dataclass(frozen=True, slots=True)
class Database:
    """The server to which a stanza belongs. ``number`` increases with each ``stanza-upgrade``."""

    number: int
    major: int
    system_identifier: int
    control_version: int
    catalog_version: int


@dataclass(slots=True)
class PgBackRest:
    """One stanza in ``store``. ``work_dir`` is a private local directory.

    The program runs as the caller's OS user, and cancelling a call kills it. Calls raise `BackupError`, which is a
    `RepositoryDamageError` if a stored file is at fault.
    """

    name: ClassVar[str] = "pgbackrest"

    settings: BackupSettings
    store: ObjectStore
    passphrase: Secret | None
    work_dir: Path
    _database: Database | None = None
    _listed_stems: set[str] = field(default_factory=set)

    async def initialize(self, source: BackupSource) -> None:
        """Prepare the repository. Repeating the call is harmless."""
        await self._run("create the repository", ["stanza-create"], source=source)

    async def read_database(self) -> Database:
        """Return the stanza's current server, from a copy of ``backup.info`` that agrees with its checksummed data."""
        if self._database is not None:
            return self._database
        current = (await self._read_info())["db"][-1]
        entry = re.compile(rf'^{current["id"]}={{"db-catalog-version":(\d+),"db-control-version":(\d+),', re.MULTILINE)
        for name in ("backup.info", "backup.info.copy"):
            result = await self._run(f"read {name}", ["repo-get", f"backup/{STANZA}/{name}"], may_fail=True)
            match = entry.search(result.stdout)
            if match and f"db-catalog-version={match[1]}\ndb-control-version={match[2]}\n" in result.stdout:
                major = int(float(current["version"]))
                self._database = Database(current["id"], major, current["system-id"], int(match[2]), int(match[1]))
                return self._database
        raise self._build_error("read backup.info", extract_error(result.stderr, result.status))

    async def push_wal(self, path: Path) -> None:
        """Store a complete segment or a history file. The same content is accepted again, but no other."""
        await self._run(f"archive {path.name}", ["archive-push", str(path)])

    async def fetch_wal(self, name: str, target: Path) -> bool:
        """Write a WAL file to ``target``, and return whether the archive has it."""
        arguments = ["archive-get", f"--pg1-path={await self._provide_control_file()}", name, str(target)]
        try:
            result = await self._run(f"fetch {name}", arguments, may_fail=True)
            if result.status == _NOT_IN_ARCHIVE_STATUS:
                return False
            if result.status != 0:
                raise self._build_error(f"fetch {name}", " ".join(result.stderr.split()))
            if not name.endswith(".history"):
                await self._verify_segment(name, target)
        except BackupError:
            await run_on_disk_thread(partial(target.unlink, missing_ok=True))
            raise
        return True

    async def list_wal(self) -> set[str]:
        """Return the names of the archived segments."""
        names = await self.store.list_objects(await self._locate_archive())
        return {match[1] for match in map(_SEGMENT.search, names) if match}

    async def backup(self, source: BackupSource, kind: BackupKind, progress: ProgressCallback) -> BackupRecord:
        """Copy the data directory, without waiting for its WAL. Without a base for ``kind``, the backup is full."""
        # The agent archives, so pgBackRest must not check archive_command or wait for it.
        options = [f"--type={_TYPES[kind]}", "--no-archive-check", "--start-fast", "--no-expire-auto"]
        options += ["--repo1-bundle", "--no-resume", "--exclude=lost+found", f"--repo1-retention-full={_KEEP_ALL}"]
        await self._run("take a backup", ["backup", *options], source=source, on_line=partial(_report, progress))
        return (await self.list_backups())[-1]

    async def list_backups(self) -> list[BackupRecord]:
        """Return the finished online backups of the stanza's current server, oldest first."""
        info = await self._read_info()
        entries = [entry for entry in info["backup"] if entry["database"]["id"] == info["db"][-1]["id"]]
        return [_parse_backup(entry) for entry in entries if entry.get("lsn", {}).get("stop")]

    async def read_tablespaces(self, label: str) -> dict[str, str]:
        """Return the locations that a backup's tablespaces had, by OID."""
        (entry,) = (await self._read_info(f"--set={label}"))["backup"]
        return {str(tablespace["oid"]): tablespace["destination"] for tablespace in entry.get("tablespace") or ()}

    async def list_labels(self) -> set[str]:
        """Return the labels of all backups that have files, including interrupted ones."""
        names = await self.store.list_objects(f"backup/{STANZA}")
        return {match[1] for match in map(_LABEL.match, names) if match}

    async def restore(
        self,
        label: str,
        data_dir: Path,
        tablespace_dir: Path,
        progress: ProgressCallback,
        *,
        locations: Mapping[str, Path] | None = None,
        working_dir: Path | None = None,
    ) -> None:
        """Write a backup's files, without recovery settings.

        ``data_dir`` exists and is empty. A tablespace goes to its entry in ``locations``, by OID, or else below
        ``tablespace_dir``. All paths are absolute. The program outlives a caller that is killed; `kill_programs_in`
        finds it by ``working_dir``.
        """
        # --type=preserve would omit postgresql.auto.conf. The timeline to replay need not be the latest.
        options = [f"--set={label}", f"--pg1-path={data_dir}", "--target-timeline=current"]
        options.append(f"--tablespace-map-all={tablespace_dir}")
        if locations:  # pgBackRest refuses a mapping for a tablespace that the backup lacks
            mapped = sorted(locations.keys() & await self.read_tablespaces(label))
            options += [f"--tablespace-map={oid}={locations[oid]}" for oid in mapped]
        read_line = partial(_report, progress)
        await self._run(f"restore backup {label}", ["restore", *options], on_line=read_line, working_dir=working_dir)
        await run_on_disk_thread(partial(_remove_recovery_settings, data_dir))

    async def verify(self) -> tuple[set[str], int]:
        """Read every stored file. Return the labels of the intact backups, and the number of segments if all are."""
        result = await self._run("verify the files", ["verify", "--output=text", "--verbose"], may_fail=True)
        wal = _VALID_WAL.search(result.stdout)
        return {label for label, _ in _VALID_BACKUP.findall(result.stdout)}, int(wal[1]) if wal else 0

    async def expire(self, labels: Collection[str]) -> None:
        """Remove backups unless others depend on them, and then the WAL that precedes all remaining ones."""
        parents = {backup.label: backup.parent for backup in await self.list_backups()}
        for label in sorted(set(labels) & await self.list_labels(), reverse=True):  # dependent backups first
            if label not in parents:
                await self.store.delete_directory(f"backup/{STANZA}/{label}")
            elif label not in parents.values():
                await self._run(f"remove backup {label}", ["expire", f"--set={label}"])
                del parents[label]
        if full_count := sum(backup.kind is BackupKind.FULL for backup in await self.list_backups()):
            await self._run("remove expired WAL", ["expire", f"--repo1-retention-full={full_count}"])

    async def _locate_archive(self) -> str:
        database = await self.read_database()
        return f"archive/{STANZA}/{database.major}-{database.number}"

    async def _verify_segment(self, name: str, path: Path) -> None:
        """Compare a segment with the SHA-1 in its stored name, which archive-get does not check."""

        def compute_digest() -> str:
            with path.open("rb") as file:
                return hashlib.file_digest(file, "sha1").hexdigest()

        directory = f"{await self._locate_archive()}/{name[:16]}"
        stem = f"{name}-{await run_on_disk_thread(compute_digest)}"
        if stem not in self._listed_stems:
            self._listed_stems = {Path(stored).stem for stored in await self.store.list_objects(directory)}
        if stem not in self._listed_stems:
            raise RepositoryDamageError(f"{self.store.url}/{directory}/{name} does not match its checksum")

    async def _provide_control_file(self) -> Path:
        """Return a directory with a minimal control file, by which archive-get recognizes the server."""
        database = await self.read_database()
        directory = self.work_dir / f"control-{database.system_identifier}"
        path = directory / "global" / "pg_control"
        content = _CONTROL_HEADER.pack(
            database.system_identifier, database.control_version, database.catalog_version, _BLOCK_BYTES, 1 << 24
        )
        for _ in range(2):  # in PostgreSQL 18, the CRC is four bytes further on
            content += struct.pack("=I", compute_crc32c(content))
        content = content.ljust(_BLOCK_BYTES, b"\0")
        if not path_exists(path) or path.read_bytes() != content:  # a power failure can leave it empty
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, content, None)
        return directory

    async def _read_info(self, *options: str) -> dict[str, Any]:
        (stanza,) = json.loads((await self._run("list the backups", ["info", "--output=json", *options])).stdout)
        if not stanza["db"]:  # `info` succeeds even if it cannot read the repository
            raise self._build_error("list the backups", " ".join(stanza["repo"][0]["status"]["message"].split()))
        return dict(stanza)

    async def _run(
        self,
        action: str,
        arguments: list[str],
        *,
        source: BackupSource | None = None,
        on_line: Callable[[str], None] | None = None,
        may_fail: bool = False,
        working_dir: Path | None = None,
    ) -> ProgramResult:
        await self.store.check_presence()  # pgBackRest would write below the mount point of a missing volume
        options = self._build_options()
        if on_line is not None:
            options["log-level-stderr"] = "detail"
        variables = {}
        if source is not None:
            options |= {"pg1-path": source.data_dir, "pg1-socket-path": source.socket_dir, "pg1-port": source.port}
            options["pg1-user"] = "postgres"
            variables["PGPASSWORD"] = source.password.get_secret_value()
            variables["PGOPTIONS"] = build_options(SUPERUSER_SETTINGS, major=source.major)
        variables |= build_variables(options)
        program = find_program(self.name, "pgbackrest") or "pgbackrest"
        result = await run_executable(
            [program, *arguments], None, on_line=on_line, working_dir=working_dir, variables=variables
        )
        if result.status != 0:
            await self.store.check_presence()  # a volume that has just disappeared looks like damage
            if not may_fail:
                raise self._build_error(action, extract_error(result.stderr, result.status))
        return result

    def _build_error(self, action: str, detail: str) -> BackupError:
        error_type = RepositoryDamageError if _DAMAGE.search(detail) else BackupError
        return error_type(f"pgBackRest could not {action} (repository {self.store.url}): {detail}")

    def _build_options(self) -> dict[str, object]:
        storage = build_storage_options(self.settings)
        options: dict[str, object] = {
            "stanza": STANZA,
            "lock-path": self.work_dir,
            "spool-path": self.work_dir,
            "compress-type": "zst",
            "job-retry-interval": 1,  # by default, a damaged file is reported only after 15 s
            "process-max": self.settings.processes,
            **storage,
            "repo1-path": Path(storage["repo1-path"], self.store.prefix),
        }
        if self.passphrase is not None:
            options |= {"repo1-cipher-type": "aes-256-cbc", "repo1-cipher-pass": self.passphrase.get_secret_value()}
        return options


def _remove_recovery_settings(data_dir: Path) -> None:
    path = data_dir / "postgresql.auto.conf"
    path.write_bytes(path.read_bytes().rsplit(b"# Recovery settings generated by pgBackRest", 1)[0])
    (data_dir / "recovery.signal").unlink()


def _report(progress: ProgressCallback, line: str) -> None:
    if match := _PROGRESS.search(line):
        progress(float(match[1]) / 100)


def _parse_backup(entry: dict[str, Any]) -> BackupRecord:
    return BackupRecord(
        label=entry["label"],
        kind=next(kind for kind, name in _TYPES.items() if name == entry["type"]),
        started_ms=1000 * entry["timestamp"]["start"],
        finished_ms=1000 * (entry["timestamp"]["stop"] + 1),  # pgBackRest rounds down
        timeline=int(entry["archive"]["start"][:8], 16),
        start_lsn=Lsn.parse(entry["lsn"]["start"]),
        stop_lsn=Lsn.parse(entry["lsn"]["stop"]),
        size_bytes=entry["info"]["size"],
        stored_bytes=entry["info"]["repository"]["delta"],
        parent=entry["prior"],
    )
