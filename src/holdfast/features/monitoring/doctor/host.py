"""Collection of facts about the local host. The functions block, and change nothing."""

import contextlib
import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

import psutil

from holdfast import __version__
from holdfast.core.config.settings import NodeSettings, PostgresSettings, TlsSettings, WitnessSettings
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.host_facts import CertificateFacts, DiskFacts, HostFacts, PostgresFacts
from holdfast.features.backup.operations import find_pgbackrest_advice, find_pgbackrest_problem
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.installation import PRIVATE_DIR, choose_installation, ensure_readable
from holdfast.postgres.process import PidFile
from holdfast.system.account import resolve_os_user
from holdfast.system.file_status import path_exists
from holdfast.system.pending_connections import read_file_limit
from holdfast.system.priority import has_server_subgroup
from holdfast.system.security.tls import verify_files

_ENCRYPTING_TARGETS: Final = ("CRYPT-LUKS", "CRYPT-PLAIN")
"""Prefixes of a device mapper UUID. cryptsetup also uses ``CRYPT-`` for targets that only check integrity."""


def collect_host_facts(settings: NodeSettings | WitnessSettings) -> HostFacts:
    """Examine the host as the calling process sees it."""
    started_at_s = time.time()
    postgres = None
    disks = dict[object, DiskFacts]()
    backup = BackupSettings()
    if isinstance(settings, NodeSettings):
        backup = settings.get(BackupSettings)
        postgres = _inspect_postgres(settings.postgres, settings.node.state_dir / PRIVATE_DIR)
        data_dir = settings.postgres.data_dir
        if (pid_file := PidFile.read(data_dir)) is not None:
            postgres = replace(postgres, has_control_group=has_server_subgroup(pid_file.pid))
        if backup.repository is not None and backup.scheduled and postgres.version is not None:
            major = postgres.version[0]
            uses_http = backup.uses_http or backup.second.uses_http
            has_second = backup.second.repository is not None
            problem = find_pgbackrest_problem(major, uses_http=uses_http, has_second=has_second)
            postgres = replace(postgres, backup_problem=problem or "", backup_advice=find_pgbackrest_advice(major))
        captures_dir = settings.get(CaptureSettings).directory
        for path in filter(None, (data_dir, data_dir / "pg_wal", settings.node.state_dir, captures_dir)):
            disks.setdefault(*_inspect_disk(path))
    certificate = None if settings.tls is None else inspect_certificate(settings.tls, settings.api.host)
    overcommit_mode = _read_integer(Path("/proc/sys/vm/overcommit_memory"))
    return HostFacts(
        holdfast_version=__version__,
        started_at_s=started_at_s,
        finished_at_s=time.time(),
        open_file_limit=read_file_limit(),
        overcommit_mode=overcommit_mode,
        postgres=postgres,
        disks=tuple(disks.values()),
        disk_limits_bytes=(settings.thresholds.disk_full_bytes, settings.thresholds.disk_low_bytes),
        certificate=certificate,
        backup_repository=backup.repository,
        second_repository=backup.second.repository if isinstance(settings, NodeSettings) else None,
    )


def _read_integer(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except OSError, ValueError:
        return None


def _inspect_postgres(settings: PostgresSettings, private_dir: Path) -> PostgresFacts:
    major = _read_integer(settings.data_dir / "PG_VERSION")
    try:
        installation = choose_installation(settings.bin_dir, private_dir, major)
        if installation.source not in ("system", "fetched"):
            ensure_readable(resolve_os_user(settings.os_user), installation, None)
    except HoldfastError as error:
        return PostgresFacts(settings.host, settings.port, problem=str(error), data_major=major)
    return PostgresFacts(settings.host, settings.port, installation.version, data_major=major)


def _inspect_disk(path: Path) -> tuple[object, DiskFacts]:
    """Return an identifier of the file system on which ``path`` is or would be created, and its facts."""
    try:
        real = path.resolve()
        existing = next(candidate for candidate in (real, *real.parents) if path_exists(candidate))
        usage = os.statvfs(existing)
        device = existing.stat().st_dev
        is_encrypted = is_on_dm_crypt(_find_block_device(existing, device))
    except OSError:
        return path, DiskFacts(str(path))
    free_bytes = usage.f_bavail * usage.f_frsize
    total_bytes = usage.f_blocks * usage.f_frsize
    return device, DiskFacts(str(path), free_bytes, total_bytes, usage.f_favail, usage.f_files, is_encrypted)


def _find_block_device(path: Path, device: int) -> Path:
    """Return the device's directory in sysfs, which does not exist for a network or overlay file system."""
    if os.major(device) == 0:  # Btrfs has an anonymous device number, and names the real device as the mount source
        mounts = [mount for mount in psutil.disk_partitions(all=True) if path.is_relative_to(mount.mountpoint)]
        if mounts and (source := max(mounts, key=lambda mount: len(mount.mountpoint)).device).startswith("/dev/"):
            with contextlib.suppress(OSError):
                device = os.stat(source).st_rdev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")


def is_on_dm_crypt(device: Path) -> bool | None:
    """Return whether all data of a block device in sysfs passes through dm-crypt; None if it does not exist."""
    if not path_exists(device):
        return None
    if path_exists(uuid := device / "dm" / "uuid") and uuid.read_text().startswith(_ENCRYPTING_TARGETS):
        return True
    underlying = list(device.glob("slaves/*"))
    return bool(underlying) and all(map(is_on_dm_crypt, underlying))


def inspect_certificate(tls: TlsSettings, host: str | None) -> CertificateFacts:
    """Verify the files in ``[tls]``, for the address ``host`` unless it is None."""
    from cryptography import x509

    try:
        verify_files(tls, host)
        own = x509.load_pem_x509_certificates(tls.cert_file.read_bytes())
        authorities = x509.load_pem_x509_certificates(tls.ca_file.read_bytes())
    except (ConfigurationError, OSError, ValueError) as error:
        return CertificateFacts(problem=str(error))
    roots = [ca for ca in authorities if ca.subject == own[-1].issuer] or authorities
    return CertificateFacts(
        expires_at_s=min(certificate.not_valid_after_utc.timestamp() for certificate in own),
        ca_expires_at_s=max(certificate.not_valid_after_utc.timestamp() for certificate in roots),
    )
