"""Writing the monitoring configuration to a directory, without losing the operator's edits."""

import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, StoredStateError
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.monitoring.export.rendering import (
    ALERTMANAGER_FILE,
    ExportOptions,
    Target,
    list_targets,
    render_cluster_files,
    render_shared_files,
)
from holdfast.system.file_status import path_exists
from holdfast.system.files import get_default_mode, write_atomically

MANIFEST_FILE: Final = ".holdfast-export.json"
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class FileState(StrEnum):
    """The effect of an export on one file."""

    WRITTEN = "written"
    UNCHANGED = "unchanged"
    KEPT = "kept"
    """The operator has edited the file, and the export has nothing new for it."""
    CONFLICT = "conflict"
    """The operator has edited or created the file. The new version is beside it, with the suffix ``.new``."""


@dataclass(frozen=True, slots=True)
class ExportedCluster:
    """A cluster as it was last exported."""

    uses_tls: bool
    targets: tuple[Target, ...]


@dataclass(frozen=True, slots=True)
class Manifest(JsonRecord):
    """The record of earlier exports to a directory."""

    options: ExportOptions = field(default_factory=ExportOptions)
    clusters: Mapping[str, ExportedCluster] = field(default_factory=dict)
    hashes: Mapping[str, str] = field(default_factory=dict)
    """SHA-256 of the text that was last generated for each file."""


@dataclass(frozen=True, slots=True)
class ExportResult:
    """The outcome of an export, with the files by relative path."""

    cluster: str
    targets: list[Target]
    files: dict[str, FileState]
    warnings: list[str]


def export_monitoring(
    directory: Path, topology: ClusterTopology, ca_file: Path | None, label: str, changes: Mapping[str, Any]
) -> ExportResult:
    """Add a cluster to ``directory`` under the name ``label``, or update it.

    ``changes`` replaces fields of the `ExportOptions` of the previous export. Raises `ConfigurationError` for a damaged
    manifest, and `HostEnvironmentError` if a file cannot be read or written.
    """
    try:
        before = _read_manifest(directory / MANIFEST_FILE)
        options = replace(before.options, **changes)
        targets = list_targets(topology)
        clusters = {**before.clusters, label: ExportedCluster(ca_file is not None, tuple(targets))}
        texts = render_shared_files({name: cluster.uses_tls for name, cluster in clusters.items()}, options)
        texts |= render_cluster_files(label, targets, None if ca_file is None else _read_certificates(ca_file))
        files = {name: _update_file(directory / name, text, before.hashes.get(name)) for name, text in texts.items()}
        hashes = {**before.hashes, **{name: _hash(text.encode()) for name, text in texts.items()}}
        write_atomically(directory / MANIFEST_FILE, Manifest(options, clusters, hashes).to_json(), None)
    except OSError as error:
        raise HostEnvironmentError(f"could not export to {directory}: {error.filename}: {error.strerror}") from error
    warnings = list(_check_targets(topology, targets, before.clusters.get(label)))
    if files[ALERTMANAGER_FILE] in (FileState.WRITTEN, FileState.UNCHANGED):
        warnings += _check_receivers(options)
    if "://" not in options.runbook_url:
        warnings.append("alerts name their runbook only as a command: for links, pass an address with --runbook-url")
    return ExportResult(label, targets, files, warnings)


def _read_manifest(path: Path) -> Manifest:
    try:
        return Manifest.from_json(path.read_bytes())
    except FileNotFoundError:
        return Manifest()
    except StoredStateError as error:
        raise ConfigurationError(f"could not read {path}: it is damaged. Export to a new directory") from error


def _read_certificates(path: Path) -> str:
    """Return only the certificates, because the copy is public and a PEM file can also hold a private key."""
    return "".join(f"{block}\n" for block in _CERTIFICATE.findall(path.read_text(errors="replace")))


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _update_file(path: Path, text: str, generated_hash: str | None) -> FileState:
    state = FileState.WRITTEN
    current_hash = _hash(path.read_bytes()) if path_exists(path) else None
    new_path = path.with_name(f"{path.name}.new")
    new_hash = _hash(text.encode())
    if current_hash == new_hash:
        return FileState.UNCHANGED
    if current_hash not in (None, generated_hash):
        if new_hash == generated_hash and not path_exists(new_path):
            return FileState.KEPT
        state = FileState.CONFLICT
    path.parent.mkdir(parents=True, exist_ok=True)
    if state is FileState.WRITTEN and current_hash is not None:
        path.write_text(text, encoding="utf-8")  # in place, to keep the owner and mode that let the server read it
    else:
        mode = 0o600 if path.name == ALERTMANAGER_FILE else get_default_mode()  # a webhook's URL is often a secret
        write_atomically(new_path if state is FileState.CONFLICT else path, text, None, mode)
    return state


def _check_targets(topology: ClusterTopology, targets: list[Target], before: ExportedCluster | None) -> Iterator[str]:
    for target in targets:
        if target.url is None:
            fix = "set its proxy.api_port" if target.process == "proxy" else "start it"
            yield f"the {target.process} {target.instance} has no address to scrape: {fix}, and export again"
    if not topology.proxies:
        yield "no proxy is running, so none is scraped: start the proxies, and export again"
    urls = {target.url for target in targets}
    for target in before.targets if before else ():
        if target.url and target.url not in urls:
            yield (
                f"the {target.process} {target.instance} at {target.url} is no longer scraped. If it is only stopped, "
                "start it and export again. If it belongs to another cluster of the same name, use --cluster-label"
            )


def _check_receivers(options: ExportOptions) -> Iterator[str]:
    if not options.webhook_url:
        yield f"no notification is sent: pass --webhook-url, or complete the receivers in {ALERTMANAGER_FILE}"
    elif not options.escalation_url:
        yield "an unresolved page is repeated every hour, but not escalated: pass --escalation-url"
