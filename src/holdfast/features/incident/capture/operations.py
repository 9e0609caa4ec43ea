"""Listing, verification and download of captures through the agents' API."""

import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path, PurePath

from pydantic import TypeAdapter

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.worker import start_worker
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.incident.capture import repository
from holdfast.features.incident.capture.file_copy import make_private_directory
from holdfast.features.incident.manifest import CaptureManifest
from holdfast.system.storage.encryption import Decryptor

DownloadProgressCallback = Callable[[int, int], None]
"""Callback with the number of bytes downloaded, and the total."""


async def read_captures(cluster: ClusterClient) -> tuple[list[CaptureManifest], list[str]]:
    """Return all captures, oldest first, and the names of the unreachable agents."""
    captures: list[CaptureManifest] = []
    unreachable: list[str] = []
    for name in cluster.nodes:
        try:
            captures += await cluster.agent_client(name).get(
                "/captures", TypeAdapter(list[CaptureManifest]).validate_json
            )
        except AgentUnavailableError:
            unreachable.append(name)
    return sorted(captures, key=lambda c: (c.started_at_ms, c.node)), unreachable


def select_capture(
    captures: list[CaptureManifest], unreachable: list[str], node: str | None, epoch: int | None
) -> CaptureManifest:
    """Return the newest matching capture. Raises `ConfigurationError` if there is none."""
    matching = [c for c in captures if node in (None, c.node) and epoch in (None, c.epoch)]
    if matching:
        return matching[-1]
    choices = ", ".join(f"--node {c.node} --epoch {c.epoch}" for c in captures) or "none"
    unknown = f" ({', '.join(unreachable)} did not respond)" if unreachable else ""
    raise ConfigurationError(f"no matching capture; available: {choices}{unknown}")


async def verify_on_node(
    cluster: ClusterClient, capture: CaptureManifest
) -> tuple[CaptureManifest, list[repository.VerificationProblem]]:
    """Have the capture's node compare every file with the manifest. Raises `HoldfastError`."""
    async with start_worker(cluster, capture.node, read_only=True) as worker:
        return await (await worker.open(repository.StoredCapture, PurePath(capture.directory).name)).verify()


async def download_capture(
    cluster: ClusterClient, capture: CaptureManifest, target: Path, progress: DownloadProgressCallback
) -> None:
    """Copy a capture into the new directory ``target``, which is removed after a failure. Raises `HoldfastError`."""
    sizes = {f"{repository.FILES_DIR}/{file.stored_name}": file.stored_bytes for file in capture.files}
    sizes |= {repository.MANIFEST_FILE: 0} | ({} if capture.is_finished else {repository.PROGRESS_FILE: 0})
    source = PurePath(capture.directory).name
    done_bytes = 0
    total_bytes = sum(sizes.values())
    repository.create_target(target)
    try:
        for name, size_bytes in sizes.items():
            if ".." in name.split("/"):
                raise HostEnvironmentError(f"manifest entry {name!r} is outside the capture")
            try:
                make_private_directory((target / name).parent)
            except OSError as error:
                raise HostEnvironmentError(f"could not write {name} to {target}: {error.strerror}") from error
            await cluster.download(capture.node, "/captures/file", f"{source}/{name}", target / name)
            done_bytes += size_bytes
            progress(done_bytes, total_bytes)
    except BaseException:
        shutil.rmtree(target, ignore_errors=True)
        raise


async def download_and_decrypt(
    cluster: ClusterClient, capture: CaptureManifest, identity: Path, target: Path, progress: DownloadProgressCallback
) -> list[Path]:
    """Run `decrypt_capture` on a temporary copy next to ``target``. The key stays on this host."""
    _check_decrypt_arguments(identity, target)
    with tempfile.TemporaryDirectory(prefix=".holdfast-capture-", dir=target.parent) as directory:
        await download_capture(cluster, capture, Path(directory, "copy"), progress)
        return repository.decrypt_capture(Path(directory, "copy"), identity, target)


def _check_decrypt_arguments(identity: Path, target: Path) -> None:
    """Raise `ConfigurationError` before a long download rather than after it, and create the target's parent."""
    Decryptor(identity)
    repository.create_target(target)
    target.rmdir()
