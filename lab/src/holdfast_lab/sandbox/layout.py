"""Layout of a sandbox directory, and the file that describes its cluster.

cluster.json              format, nodes, ports and versions (`ClusterFile`)
config/n1.toml, ...       generated agent and proxy configuration
secrets/                  random passwords, one per file, readable only by the owner
secrets/ca, secrets/tls/  the CA and the certificates
etcd/data, etcd/etcd.log
n1/data, state, socket, log
proxy/proxy.log
backups/                  the backup repository
run/                      the supervisor's lock, plan and state
next/                     the target of a major upgrade: another sandbox
region/                   the second region: another sandbox
retired                   exists once that upgrade is finished; the directory then stands for next/
"""

import json
import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated, ClassVar

from pydantic import ConfigDict, Field, JsonValue, TypeAdapter, ValidationError
from pydantic_core import ErrorDetails

from holdfast.core.config.settings import ClusterName, PoolMode, TlsSettings
from holdfast.core.config.validation import format_validation_error
from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.postgres.installation import PRIVATE_DIR, find_installation
from holdfast.postgres.shared_memory import find_orphaned_shared_memory, remove_shared_memory
from holdfast.system.file_status import is_directory, path_exists
from holdfast.system.files import read_secret, write_atomically
from holdfast_lab.sandbox.ports import choose_proxy_ports, is_port_free, iter_free_ports

FORMAT_VERSION = 2
"""Covers cluster.json, the generated settings, the agents' state files and Holdfast's tables in the database."""
MIN_NODES = 3
MIN_NODES_WITH_WITNESS = 2
WITNESS_NAME = "w1"
MAX_NODES = 9

_SOCKET_PATH_MAX_BYTES = 107
"""Maximum length of a Unix socket path: sun_path holds 108 bytes including the terminator (unix(7))."""
_SOCKET_NAME_BYTES = len("/.s.PGSQL.65535")

_STRICT = ConfigDict(extra="forbid", strict=True)
_Port = Annotated[int, Field(ge=1, le=65_535)]

SECRETS = ("superuser", "replication", "api-token", "read-token", "auth-token", "app")
APP_USER = "app"
APP_DATABASE = "app"
PROXY_NAME = "proxy"
ETCD_NAME = "etcd"
OPERATOR_NAME = "operator"
LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class NodePorts:
    """The ports of a node's PostgreSQL server and agent."""

    postgres: _Port
    api: _Port
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT


@dataclass(frozen=True, slots=True)
class ClusterPorts:
    """All ports of a cluster, and the ``seed`` with which they were chosen."""

    seed: int
    write: _Port
    read: _Port
    proxy_api: _Port
    etcd_client: _Port
    etcd_peer: _Port
    nodes: dict[str, NodePorts]
    witness_api: _Port | None = None
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT

    def iter_labelled(self) -> Iterator[tuple[str, int]]:
        """Yield each port with its path in cluster.json."""
        for name in ("write", "read", "proxy_api", "etcd_client", "etcd_peer"):
            yield f"ports.{name}", getattr(self, name)
        for node, ports in self.nodes.items():
            yield f"ports.nodes.{node}.postgres", ports.postgres
            yield f"ports.nodes.{node}.api", ports.api
        if self.witness_api is not None:
            yield "ports.witness_api", self.witness_api


@dataclass(frozen=True, slots=True)
class ServerProgram:
    """The PostgreSQL or etcd installation that a cluster was created with."""

    version: str
    source: str
    path: str
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """The content of cluster.json. ``complete`` is set once the cluster has accepted writes."""

    cluster: ClusterName
    nodes: tuple[NodeName, ...]
    ports: ClusterPorts
    postgresql: ServerProgram
    etcd: ServerProgram
    os_user: str | None
    socket_root: str | None = None
    parameters: dict[str, str] = field(default_factory=dict)
    complete: bool = False
    format: int = FORMAT_VERSION
    witness: NodeName | None = None
    pool_mode: PoolMode = "session"
    tls: bool = False
    backup: dict[str, JsonValue] = field(default_factory=dict)
    """Settings of ``[backup]`` that replace the defaults: the directory `ClusterLayout.backups`, and no schedule."""
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT

    def url(self, address: str, port: int) -> str:
        return f"{'https' if self.tls else 'http'}://{address}:{port}"

    @classmethod
    def from_json(cls, text: str, origin: Path) -> ClusterFile:
        """Parse the file. Raises `ConfigurationError` if it is invalid or has another format."""
        try:
            raw = json.loads(text)
            if isinstance(raw, dict):
                _check_format(raw.get("format"), origin)
            file = _CLUSTER_FILE.validate_json(text)
        except json.JSONDecodeError as error:
            raise ConfigurationError(f"{origin} is not JSON ({error}): {_REPAIR_HINT}") from error
        except ValidationError as error:
            raise ConfigurationError(
                f"{origin}: {'; '.join(map(_format_validation_error, error.errors()))}: {_REPAIR_HINT}"
            ) from error
        if problem := file.find_inconsistency():
            raise ConfigurationError(f"{origin}: {problem}: {_REPAIR_HINT}")
        return file

    def find_inconsistency(self) -> str | None:
        """Describe the first contradiction between fields, if there is one."""
        if len(set(self.nodes)) < len(self.nodes):
            return f"nodes contains a duplicate: {', '.join(self.nodes)}"
        min_nodes = MIN_NODES_WITH_WITNESS if self.witness is not None else MIN_NODES
        if not min_nodes <= len(self.nodes) <= MAX_NODES:
            return f"nodes lists {len(self.nodes)}, not {min_nodes} to {MAX_NODES}"
        if (self.witness is None) != (self.ports.witness_api is None) or self.witness in self.nodes:
            return "witness and ports.witness_api must be set together, and the witness must not be a node"
        if set(self.ports.nodes) != set(self.nodes):
            return f"ports.nodes has {', '.join(self.ports.nodes) or 'none'}, and nodes has {', '.join(self.nodes)}"
        labels_by_port: dict[int, str] = {}
        for label, port in self.ports.iter_labelled():
            if port in labels_by_port:
                return f"{labels_by_port[port]} and {label} are both {port}"
            labels_by_port[port] = label
        return None


_CLUSTER_FILE = TypeAdapter(ClusterFile)
_REPAIR_HINT = "correct or restore the file, or choose another --dir"


def _check_format(version: object, origin: Path) -> None:
    if version in (FORMAT_VERSION, None):
        return
    message = f"{origin}: the directory has format {version}, but this version of Holdfast requires {FORMAT_VERSION}"
    raise ConfigurationError(f"{message}: use the version that created it, or another --dir")


def _format_validation_error(error: ErrorDetails) -> str:
    name = ".".join(str(part) for part in error["loc"])
    if error["type"] in ("missing", "unexpected_keyword_argument"):
        return f"{name or 'top level'} is {'missing' if error['type'] == 'missing' else 'not known'}"
    shown = "" if isinstance(error["input"], dict) else f", not {error['input']!r}"
    return f"{name or 'top level'}: {format_validation_error(error['type'], error['msg'], error.get('ctx'))}{shown}"


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """Paths within the sandbox directory ``root``, which is absolute and need not exist."""

    root: Path

    @classmethod
    def from_directory(cls, directory: Path | str) -> ClusterLayout:
        """Return the layout of ``directory``, or of the cluster to which it has been upgraded."""
        layout = cls(Path(directory).expanduser().absolute())
        while os.path.exists(layout.retired_marker):
            layout = layout.upgrade_target
        return layout

    @property
    def upgrade_target(self) -> ClusterLayout:
        return ClusterLayout(self.root / "next")

    @property
    def second_region(self) -> ClusterLayout:
        return ClusterLayout(self.root / "region")

    def list_companions(self) -> list[ClusterLayout]:
        """Return the sandboxes that exist directly within this one."""
        return [layout for layout in (self.upgrade_target, self.second_region) if layout.exists()]

    @property
    def retired_marker(self) -> Path:
        return self.root / "retired"

    @property
    def cluster_file(self) -> Path:
        return self.root / "cluster.json"

    @property
    def config(self) -> Path:
        return self.root / "config"

    @property
    def client_config(self) -> Path:
        return self.config / "client.toml"

    @property
    def secrets(self) -> Path:
        return self.root / "secrets"

    @property
    def restore_marker(self) -> Path:
        """A file that exists until `holdfast restore` has filled the first node."""
        return self.root / "restoring"

    @property
    def run_dir(self) -> Path:
        return self.root / "run"

    @property
    def backups(self) -> Path:
        return self.root / "backups"

    @property
    def etcd_data(self) -> Path:
        return self.root / "etcd" / "data"

    @property
    def etcd_log(self) -> Path:
        return self.root / "etcd" / "etcd.log"

    @property
    def proxy_log(self) -> Path:
        return self.root / "proxy" / "proxy.log"

    def node(self, name: str) -> Path:
        return self.root / name

    def data_dir(self, name: str) -> Path:
        return self.root / name / "data"

    def agent_log(self, name: str) -> Path:
        """Return the agent's log, which also receives PostgreSQL's early startup messages."""
        return self.root / name / "log" / "agent.log"

    def node_config(self, name: str) -> Path:
        return self.config / f"{name}.toml"

    def proxy_config(self, name: str = PROXY_NAME) -> Path:
        return self.config / f"{name}.toml"

    def socket_dir(self, file: ClusterFile, name: str) -> Path:
        """Return a node's socket directory: below ``root``, unless that path is too long for a socket."""
        return Path(file.socket_root) / name if file.socket_root else self.root / name / "socket"

    @property
    def ca_dir(self) -> Path:
        return self.secrets / "ca"

    def tls_settings(self, name: str) -> TlsSettings:
        """Return the certificate files of a node, the witness, a proxy, `ETCD_NAME` or `OPERATOR_NAME`."""
        directory = self.etcd_data.parent / "tls" if name == ETCD_NAME else self.secrets / "tls" / name
        return TlsSettings(
            ca_file=directory / "ca.crt", cert_file=directory / "host.crt", key_file=directory / "host.key"
        )

    def secret_file(self, name: str) -> Path:
        return self.secrets / name

    def read_secret(self, name: str) -> str:
        return read_secret(self.secret_file(name))

    def exists(self) -> bool:
        """Return whether the directory contains a cluster. Raises `ConfigurationError` if access is denied."""
        try:
            return path_exists(self.cluster_file)
        except PermissionError as error:
            raise ConfigurationError(f"--dir {self.root}: {error.strerror}: choose a directory of your own") from error

    def load(self) -> ClusterFile:
        """Read cluster.json. Raises `ConfigurationError` if it is missing, invalid or of another format."""
        try:
            text = self.cluster_file.read_text()
        except FileNotFoundError, NotADirectoryError:
            raise ConfigurationError(
                f"--dir {self.root} contains no Holdfast cluster: create one with `holdfast up --dir {self.root}`"
            ) from None
        except PermissionError as error:
            raise ConfigurationError(f"--dir {self.root}: {error.strerror}: run as the user who created it") from error
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"--dir {self.root}: {self.cluster_file.name} cannot be read: {error}") from error
        return self._follow_upgrade(ClusterFile.from_json(text, self.cluster_file))

    def _follow_upgrade(self, file: ClusterFile) -> ClusterFile:
        """Return ``file`` with the programs to which the agents have changed in an in-place upgrade, if any."""
        for name in file.nodes:
            with suppress(OSError, ValueError, HoldfastError):
                major = int((self.data_dir(name) / "PG_VERSION").read_text())
                if major > int(file.postgresql.version.split(".")[0]):
                    found = find_installation(None, self.node(name) / "state" / PRIVATE_DIR, file.os_user, major)
                    if found.major == major:
                        version = f"{major}.{found.version[1]}"
                        return replace(file, postgresql=ServerProgram(version, found.source, str(found.bin_dir)))
        return file

    def save(self, file: ClusterFile) -> None:
        write_atomically(self.cluster_file, json.dumps(asdict(file), indent=2) + "\n", None, 0o644, synced=True)


def make_node_names(count: int, *, witness: bool = False) -> tuple[str, ...]:
    """Return the names of ``count`` nodes. Raises `ConfigurationError` if the count is out of range."""
    if count < (MIN_NODES_WITH_WITNESS if witness else MIN_NODES):
        raise ConfigurationError(
            f"--nodes {count}: at least {MIN_NODES} are required, so that a standby remains to confirm commits after "
            "one node fails; two are enough with --witness"
        )
    if count > MAX_NODES:
        raise ConfigurationError(f"--nodes {count}: at most {MAX_NODES} on one machine")
    return tuple(f"n{number}" for number in range(1, count + 1))


def allocate_ports(
    nodes: tuple[str, ...], requested_port: int | None, *, any_port: bool = False, witness: bool = False
) -> ClusterPorts:
    """Choose the ports of a new cluster. Raises `HostEnvironmentError` if ``requested_port`` is in use.

    ``any_port`` avoids the default proxy port; it is meant for temporary clusters.
    """
    if requested_port is not None and not is_port_free(requested_port):
        raise HostEnvironmentError(
            f"--port {requested_port}: the port is in use or not allowed; choose another, or omit the option"
        )
    seed = secrets.randbelow(2**31)
    spare = iter_free_ports(seed, taken=() if requested_port is None else (requested_port, requested_port + 1))
    write, read = (
        (next(spare), next(spare)) if any_port and requested_port is None else choose_proxy_ports(requested_port, spare)
    )
    return ClusterPorts(
        seed,
        write=write,
        read=read,
        proxy_api=next(spare),
        etcd_client=next(spare),
        etcd_peer=next(spare),
        nodes={node: NodePorts(next(spare), next(spare)) for node in nodes},
        witness_api=next(spare) if witness else None,
    )


_CLAIM_FILE = ".claimed"
"""Created exclusively, so that only one process initializes a directory."""


def check_directory_unused(layout: ClusterLayout) -> None:
    """Raise `ConfigurationError` unless the directory is absent or empty."""
    if path_exists(layout.root) and not is_directory(layout.root):
        raise ConfigurationError(f"--dir {layout.root} is not a directory: choose another")
    if is_directory(layout.root) and any(layout.root.iterdir()):
        raise ConfigurationError(
            f"--dir {layout.root} is not empty and contains no Holdfast cluster: choose another, or empty it"
        )


def needs_short_sockets(layout: ClusterLayout) -> bool:
    """Return whether a socket path below the directory would exceed the system's limit."""
    longest = len(os.fsencode(layout.root / "n99" / "socket")) + _SOCKET_NAME_BYTES
    return longest > _SOCKET_PATH_MAX_BYTES


def make_directories(layout: ClusterLayout, file: ClusterFile, owner: tuple[int, int] | None) -> ClusterFile:
    """Create the directories and secrets. Server directories belong to ``owner`` (uid, gid), if given."""
    # The servers' user may enter the root but not list it. Each subdirectory is protected separately.
    _make_directory(layout.root, 0o711 if owner else 0o700)
    for path in (layout.config, layout.secrets, layout.run_dir, layout.proxy_log.parent):
        _make_directory(path, 0o700)
    _make_directory(layout.etcd_data.parent, 0o700, owner)
    file = ensure_socket_directories(layout, file, owner)
    for name in file.nodes:
        make_node_directories(layout, file, name, owner)
    if file.witness is not None:
        _make_directory(layout.agent_log(file.witness).parent, 0o700)
    for name in SECRETS:
        write_atomically(layout.secret_file(name), secrets.token_urlsafe(24) + "\n", None, synced=True)
    layout.save(file)
    return file


def make_node_directories(layout: ClusterLayout, file: ClusterFile, name: str, owner: tuple[int, int] | None) -> None:
    _make_directory(layout.node(name), 0o711 if owner else 0o700)
    _make_directory(layout.node(name) / "state", 0o700)
    _make_directory(layout.node(name) / "log", 0o700, owner)
    _make_directory(layout.socket_dir(file, name), 0o700, owner)


def ensure_socket_directories(layout: ClusterLayout, file: ClusterFile, owner: tuple[int, int] | None) -> ClusterFile:
    """Create the socket directories, in a temporary directory if a shorter path is needed (again after a reboot)."""
    if needs_short_sockets(layout) and not (file.socket_root and Path(file.socket_root).is_dir()):
        file = replace(file, socket_root=tempfile.mkdtemp(prefix="holdfast-"))
        os.chmod(str(file.socket_root), 0o711 if owner else 0o700)
    for name in file.nodes:
        if not file.socket_root:
            _make_directory(layout.node(name), 0o711 if owner else 0o700)
        _make_directory(layout.socket_dir(file, name), 0o700, owner)
    return file


def _make_directory(path: Path, mode: int, owner: tuple[int, int] | None = None) -> None:
    path.mkdir(mode=mode, parents=True, exist_ok=True)
    path.chmod(mode)
    if owner is not None:
        os.chown(path, *owner)


def remove_cluster(layout: ClusterLayout) -> None:
    """Delete the cluster's files and shared memory. Its processes must have been stopped."""
    socket_root: str | None = None
    if layout.exists():
        try:
            socket_root = layout.load().socket_root
        except ConfigurationError:
            socket_root = None
    if socket_root:
        shutil.rmtree(socket_root, ignore_errors=True)
    for data_dir in layout.root.glob("*/data"):
        remove_shared_memory(find_orphaned_shared_memory(data_dir))
    shutil.rmtree(layout.root, ignore_errors=True)


@contextmanager
def claim_directory(layout: ClusterLayout) -> Iterator[None]:
    """Claim the directory for a new cluster, and remove its content if the block fails.

    Raises `ConfigurationError`, without changing anything, if another process has claimed it.
    """
    existed = is_directory(layout.root)
    layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        os.close(os.open(layout.root / _CLAIM_FILE, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    except FileExistsError:
        raise ConfigurationError(
            f"--dir {layout.root}: another `holdfast up` is creating a cluster there: wait for it, or choose another"
        ) from None
    try:
        yield
    except BaseException:
        remove_cluster(layout)
        if existed:
            layout.root.mkdir(exist_ok=True)
        raise
