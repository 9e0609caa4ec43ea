"""pgBackRest (https://pgbackrest.org/command.html), configured through its environment to keep secrets out of argv."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import urlsplit

from holdfast.backup.engines.interface import BackupSource, EngineContext, ProgressCallback, build_damage_error
from holdfast.backup.engines.programs import find_pgbackrest_problem, find_program
from holdfast.backup.types import BackupKind, BackupRecord
from holdfast.config.settings import BackupSettings
from holdfast.model.errors import BackupError
from holdfast.model.lsn import Lsn
from holdfast.postgres.programs import ProgramResult, run_executable
from holdfast.storage.s3 import S3Credentials
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.files import write_atomically

STANZA = "holdfast"
_TYPES = {BackupKind.FULL: "full", BackupKind.DIFFERENTIAL: "diff", BackupKind.INCREMENTAL: "incr"}
_CONTROL_FILE = "pg_control"
_KEEP_ALL = 9_999_999
_NOT_IN_ARCHIVE_STATUS = 1
_PROGRESS = re.compile(r", (\d+(?:\.\d+)?)%\)")
_ERROR = re.compile(r"ERROR: (.*?)(?=^\S*\s*(?:INFO|WARN|DETAIL): |\Z)", re.DOTALL | re.MULTILINE)
_BACKUP_DIR = f"backup/{STANZA}"
_LABEL = re.compile(rf"{_BACKUP_DIR}/(\d{{8}}-\d{{6}}F[^/]*)/")
_SEGMENT = re.compile(r"/([0-9A-F]{24})-[0-9a-f]{40}(?:\.\w+)?$")


class PgBackRest:
    """The `Engine` with differential and incremental backups."""

    name: ClassVar[str] = "pgbackrest"
    kinds: ClassVar[frozenset[BackupKind]] = frozenset(_TYPES)

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._listed_stems: set[str] = set()

    @classmethod
    async def find_problem(cls, settings: BackupSettings, major: int) -> str | None:
        return await run_on_disk_thread(partial(find_pgbackrest_problem, major, uses_http=settings.uses_http))

    async def initialize(self, source: BackupSource) -> None:
        await self._run("create the repository", ["stanza-create"], source=source)
        control_file = await run_on_disk_thread((source.data_dir / "global" / _CONTROL_FILE).read_bytes)
        await self._context.store.put(_CONTROL_FILE, control_file)

    async def push_wal(self, path: Path) -> None:
        await self._run(f"archive {path.name}", ["archive-push", str(path)])

    async def fetch_wal(self, name: str, target: Path) -> bool:
        arguments = ["archive-get", f"--pg1-path={await self._provide_control_file()}", name, str(target)]
        try:
            if (await self._run(f"fetch {name}", arguments, allowed_status=_NOT_IN_ARCHIVE_STATUS)).status != 0:
                return False
            if not name.endswith(".history"):
                await self._verify_segment(name, target)
        except BackupError:
            await run_on_disk_thread(partial(target.unlink, missing_ok=True))
            raise
        return True

    async def _verify_segment(self, name: str, path: Path) -> None:
        """Compare a segment with the SHA-1 in its stored name, which archive-get does not check."""

        def compute_digest() -> str:
            with path.open("rb") as file:
                return hashlib.file_digest(file, "sha1").hexdigest()

        store, directory = self._context.store, f"archive/{STANZA}/{self._context.cluster.major}-1/{name[:16]}"
        stem = f"{directory}/{name}-{await run_on_disk_thread(compute_digest)}"
        if stem not in self._listed_stems:
            self._listed_stems = {
                stored.removesuffix(Path(stored).suffix) for stored in await store.list_objects(directory)
            }
        if stem not in self._listed_stems:
            raise build_damage_error(store, f"{directory}/{name}", "its checksum does not match")

    async def list_wal(self) -> set[str]:
        names = await self._context.store.list_objects(f"archive/{STANZA}")
        return {match[1] for match in map(_SEGMENT.search, names) if match}

    async def backup(self, source: BackupSource, kind: BackupKind, progress: ProgressCallback) -> BackupRecord:
        # The agent archives, so pgBackRest must not check archive_command or wait for it.
        options = [f"--type={_TYPES[kind]}", "--no-archive-check", "--start-fast", "--no-expire-auto"]
        options += ["--repo1-bundle", "--no-resume", "--exclude=lost+found", f"--repo1-retention-full={_KEEP_ALL}"]
        await self._run("take a backup", ["backup", *options], source=source, progress=progress)
        entry = (await self._read_info())[-1]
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

    async def list_labels(self) -> set[str]:
        names = await self._context.store.list_objects(_BACKUP_DIR)  # `info` omits interrupted backups
        return {match[1] for match in map(_LABEL.match, names) if match}

    async def restore(
        self, label: str, data_dir: Path, tablespace_dir: Path | None, progress: ProgressCallback
    ) -> None:
        options = [f"--set={label}", f"--pg1-path={data_dir}", "--type=preserve"]
        if tablespace_dir is not None:
            options.append(f"--tablespace-map-all={tablespace_dir}")
        await self._run(f"restore backup {label}", ["restore", *options], progress=progress)

    async def expire(self, labels: Collection[str]) -> None:
        complete = {entry["label"] for entry in await self._read_info()}
        for label in sorted(set(labels) & await self.list_labels(), reverse=True):  # dependent backups first
            if label in complete:
                await self._run(f"remove backup {label}", ["expire", f"--set={label}"])
            else:
                await self._context.store.delete_directory(f"{_BACKUP_DIR}/{label}")
        if full_count := sum(entry["type"] == "full" for entry in await self._read_info()):
            await self._run("remove expired WAL", ["expire", f"--repo1-retention-full={full_count}"])

    async def _provide_control_file(self) -> Path:
        """Return a directory with only the cluster's control file, from which archive-get takes the system ID."""
        context = self._context
        directory = context.work_dir / f"control-{context.cluster.system_identifier}"
        path = directory / "global" / _CONTROL_FILE
        if not path.exists():
            content = await context.store.get(_CONTROL_FILE)
            if content is None:
                raise BackupError(
                    f"{context.store.url}/{_CONTROL_FILE} is missing: restore it from a copy of the repository"
                )
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, content, None)
        return directory

    async def _read_info(self) -> list[dict[str, Any]]:
        """Return the backups, oldest first."""
        (stanza,) = json.loads((await self._run("list the backups", ["info", "--output=json"])).stdout)
        if not stanza["db"]:  # `info` succeeds even if it cannot read the repository
            reason = stanza["repo"][0]["status"]["message"].splitlines()[0]
            raise BackupError(f"pgBackRest could not read {self._context.store.url}: {reason}. Check the repository")
        return list(stanza["backup"])

    async def _run(
        self,
        action: str,
        arguments: list[str],
        *,
        source: BackupSource | None = None,
        progress: ProgressCallback | None = None,
        allowed_status: int = 0,
    ) -> ProgramResult:
        def report_progress(line: str) -> None:
            if progress is not None and (match := _PROGRESS.search(line)):
                progress(float(match[1]) / 100)

        await self._context.store.check_presence()  # pgBackRest takes minutes to report an outage
        options = self._build_options() | {"log-level-stderr": "warn" if progress is None else "detail"}
        variables = {}
        if source is not None:
            options |= {"pg1-path": source.data_dir, "pg1-socket-path": source.socket_dir, "pg1-port": source.port}
            options["pg1-user"], variables["PGPASSWORD"] = "postgres", source.password
        variables |= {f"PGBACKREST_{name.upper().replace('-', '_')}": str(value) for name, value in options.items()}
        program = find_program(self.name, "pgbackrest") or "pgbackrest"
        result = await run_executable([program, *arguments], None, on_line=report_progress, variables=variables)
        if result.status not in (0, allowed_status):
            match = _ERROR.search(result.stderr)
            detail = " ".join(match[1].split()) if match else result.last_error
            raise BackupError(f"pgBackRest could not {action} (repository {self._context.store.url}): {detail}")
        return result

    def _build_options(self) -> dict[str, object]:
        context, settings = self._context, self._context.settings
        options: dict[str, object] = {
            "stanza": STANZA,
            "config": os.devnull,  # an existing /etc/pgbackrest.conf belongs to the operator
            "lock-path": context.work_dir,
            "spool-path": context.work_dir,
            "log-level-console": "off",
            "log-level-file": "off",
            "log-timestamp": "n",
            "compress-type": "zst",
            "job-retry-interval": 1,  # by default, a damaged file is reported only after 15 s
            "process-max": settings.processes,
            "repo1-path": urlsplit(context.store.url).path if settings.is_s3 else context.store.url,
        }
        if context.passphrase is not None:
            options |= {"repo1-cipher-type": "aes-256-cbc", "repo1-cipher-pass": context.passphrase}
        if settings.is_s3:
            assert settings.s3_key_file is not None
            credentials = S3Credentials.read(settings.s3_key_file, "backup")
            options |= {
                "repo1-type": "s3",
                "repo1-s3-bucket": urlsplit(context.store.url).netloc,
                "repo1-s3-endpoint": str(settings.s3_endpoint).removeprefix("https://").rstrip("/"),
                "repo1-s3-region": settings.s3_region,
                "repo1-s3-uri-style": "path",
                "repo1-s3-key": credentials.access_key_id,
                "repo1-s3-key-secret": credentials.secret,
            }
            if settings.s3_ca_file is not None:
                options["repo1-storage-ca-file"] = settings.s3_ca_file
        return options
