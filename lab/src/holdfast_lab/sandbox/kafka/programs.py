"""The download of the programs in ``programs.lock``, which ``tools/lock_kafka.py`` writes."""

import hashlib
import os
import shutil
import tarfile
import tempfile
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.backup.engines.programs import FETCHED_DIR

LOCK_FILE: Final = Path(__file__).with_name("programs.lock")
REPOSITORY_VARIABLE: Final = "HOLDFAST_MAVEN_REPOSITORY"
_CENTRAL: Final = "https://repo.maven.apache.org/maven2"
_TIMEOUT_S: Final = 60
_PARALLEL_DOWNLOADS: Final = 8


@dataclass(frozen=True, slots=True)
class KafkaPrograms:
    """The Java runtime, the directory with Kafka's libraries, and the ``plugin.path`` with Debezium's connector."""

    java: str
    libraries: Path
    plugins: Path


def provide_programs(report: Callable[[str], None]) -> KafkaPrograms:
    """Return the programs, after downloading them on first use.

    Raises `HostEnvironmentError` if Java is missing, a download fails, or a file has another checksum.
    """
    java = shutil.which("java")
    if java is None:
        raise HostEnvironmentError(
            "Kafka requires Java, but `java` is not in PATH: install Java 25 (on Debian 13, openjdk-25-jre-headless)"
        )
    lock = LOCK_FILE.read_text()
    directory = FETCHED_DIR.resolve() / f"kafka-{hashlib.sha256(lock.encode()).hexdigest()[:16]}"
    if not directory.exists():
        report("downloading Kafka and Debezium from Maven Central")
        try:
            _download_all(lock, directory)
        except (OSError, HTTPException) as error:
            raise HostEnvironmentError(
                f"could not download Kafka and Debezium to {directory}: {error}: "
                f"check the network, or name a mirror in {REPOSITORY_VARIABLE}"
            ) from error
    return KafkaPrograms(java, directory / "libraries", directory / "plugins")


def _download_all(lock: str, directory: Path) -> None:
    """Create ``directory`` only when it is complete."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory.parent) as name, ThreadPoolExecutor(_PARALLEL_DOWNLOADS) as pool:
        staged = Path(name, "kafka")
        (staged / "libraries").mkdir(parents=True)
        list(pool.map(lambda line: _download(line, staged), lock.splitlines()))
        if not directory.exists():  # another process may have been faster
            staged.rename(directory)


def _download(line: str, directory: Path) -> None:
    checksum, path = line.split()
    url = f"{os.environ.get(REPOSITORY_VARIABLE, _CENTRAL).rstrip('/')}/{path}"
    with urllib.request.urlopen(url, timeout=_TIMEOUT_S) as response:
        content = response.read()
    if hashlib.sha256(content).hexdigest() != checksum:
        raise HostEnvironmentError(f"the download of {path} has a wrong checksum: try again, or use another mirror")
    file = directory / "libraries" / Path(path).name
    file.write_bytes(content)
    if file.name.endswith(".tar.gz"):
        with tarfile.open(file) as archive:
            archive.extractall(directory / "plugins", filter="data")
        file.unlink()
