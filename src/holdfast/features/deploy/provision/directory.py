"""Reading and writing the output directory of ``holdfast init``, as texts by relative path."""

import json
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.system.file_status import is_directory, is_regular_file, path_exists
from holdfast.system.files import lock_exclusively, make_directory, remove_durably, sync_directory, write_durably

INVENTORY_FILE = "inventory.json"
GENERATED_FILE = "generated.json"
"""The configuration files as they were generated, from which the operator's edits are derived."""
_UNFINISHED_FILE = "unfinished.json"
"""All files of an update, from before the first is written until after the last."""
_PATTERNS = (
    INVENTORY_FILE,
    GENERATED_FILE,
    *(f"{n}/**/[!.]*" for n in ("ca", "hosts", "operator", "reader", "secrets")),
)


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Exclude other runs from an existing directory. Raises `ConfigurationError` if one has the lock."""
    if not is_directory(directory):
        yield
        return
    with lock_exclusively(directory, ConfigurationError(f"another `holdfast init` is using {directory}: wait for it")):
        yield


def read_directory(directory: Path) -> tuple[dict[str, str], dict[str, str]]:
    """Return the text files, and those of an interrupted update. Raises `ConfigurationError`."""
    files = {}
    try:
        for path in (path for pattern in _PATTERNS for path in directory.glob(pattern) if is_regular_file(path)):
            with suppress(UnicodeDecodeError):  # a file of the operator's, such as a keytab
                files[str(path.relative_to(directory))] = path.read_bytes().decode()
        unfinished = directory / _UNFINISHED_FILE
        return files, json.loads(unfinished.read_bytes()) if path_exists(unfinished) else {}
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"could not read {directory} ({error}): run the command as its owner") from error


def write_directory(directory: Path, files: Mapping[str, str], *, is_new: bool) -> None:
    """Write the files, readable only by their owner. Raises `HostEnvironmentError`.

    A new directory appears completely or not at all. An interrupted update is completed by the next.
    """
    try:
        if is_new:
            _create(directory.resolve(), files)
            return
        if files:
            write_durably(directory / _UNFINISHED_FILE, json.dumps(files), None)
            _write_files(directory, files)
        remove_durably(directory / _UNFINISHED_FILE)
    except OSError as error:
        raise HostEnvironmentError(
            f"could not write {directory} ({error.strerror}): choose a writable directory"
        ) from error


def _create(target: Path, files: Mapping[str, str]) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    staging = Path(tempfile.mkdtemp(prefix=f".{target.name}.", dir=target.parent))
    try:
        _write_files(staging, files)
        staging.rename(target)  # fails unless the target is absent or empty
        sync_directory(target.parent)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _write_files(root: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        make_directory((root / name).parent, None)
        write_durably(root / name, text, None, 0o700 if name.endswith(".sh") else 0o600)
