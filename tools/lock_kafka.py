"""Regenerate the lab's list of the files of Kafka and Debezium, with their checksums. It needs Maven."""

import hashlib
import subprocess
import tempfile
import urllib.request
from pathlib import Path

KAFKA_VERSION = "4.4.0"
DEBEZIUM_VERSION = "3.8.0.Final"
LOCK_FILE = Path(__file__).parents[1] / "lab/src/holdfast_lab/sandbox/kafka/programs.lock"
_CENTRAL = "https://repo.maven.apache.org/maven2"
_CONNECTOR = "debezium-connector-postgres"
_LIBRARIES = (
    f"org.apache.kafka:kafka_2.13:{KAFKA_VERSION}",
    f"org.apache.kafka:connect-runtime:{KAFKA_VERSION}",
    "org.slf4j:slf4j-simple:1.7.36",  # Kafka uses version 1.7 of that interface
)


def resolve_libraries(directory: Path) -> list[Path]:
    """Return the files of `_LIBRARIES` and their dependencies, relative to a repository in ``directory``."""
    template = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
    dependencies = "".join(template.format(*library.split(":")) for library in _LIBRARIES)
    identity = "<modelVersion>4.0.0</modelVersion><groupId>x</groupId><artifactId>x</artifactId><version>1</version>"
    (directory / "pom.xml").write_text(f"<project>{identity}<dependencies>{dependencies}</dependencies></project>")
    options = [f"-Dmaven.repo.local={directory}", "-DincludeScope=runtime", "-Dmdep.outputFile=classpath"]
    subprocess.run(["mvn", "--quiet", *options, "dependency:build-classpath"], cwd=directory, check=True)
    return sorted(Path(path).relative_to(directory) for path in (directory / "classpath").read_text().split(":"))


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        contents = {str(path): (directory / path).read_bytes() for path in resolve_libraries(directory)}
    plugin = f"io/debezium/{_CONNECTOR}/{DEBEZIUM_VERSION}/{_CONNECTOR}-{DEBEZIUM_VERSION}-plugin.tar.gz"
    with urllib.request.urlopen(f"{_CENTRAL}/{plugin}") as response:
        contents[plugin] = response.read()
    LOCK_FILE.write_text("".join(f"{hashlib.sha256(data).hexdigest()}  {path}\n" for path, data in contents.items()))


if __name__ == "__main__":
    main()
