"""The directory of a local cluster: what is where, and the file that says what it is.

cluster.json              what it is: format, nodes, ports, versions (`ClusterFile`)
config/n1.toml …          configuration of the agents and of the proxy, generated, readable
secrets/                  random passwords, one per file, readable by the owner alone
etcd/data, etcd/etcd.log
n1/data, state, socket, log
proxy/proxy.log
run/                      lock, plan and state of the supervisor
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated, ClassVar

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError
from pydantic_core import ErrorDetails

from holdfast.config.dynamic_settings import format_validation_error
from holdfast.config.settings import ClusterName, PoolMode
from holdfast.model.cluster_state import NodeName
from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.postgres.shared_memory import find_orphaned_shared_memory, remove_shared_memory
from holdfast.sandbox.ports import choose_proxy_ports, is_port_free, iter_free_ports
from holdfast.system.files import read_secret, write_atomically

FORMAT_VERSION = 2
"""Covers cluster.json, the generated settings, the agents' state files and Holdfast's tables in the database."""
MIN_NODES = 3
MIN_NODES_WITH_WITNESS = 2
WITNESS_NAME = "w1"
MAX_NODES = 9

_SOCKET_PATH_MAX_BYTES = 107
"""Of a Unix socket's address (unix(7): sun_path holds 108 bytes with its end)."""
_SOCKET_NAME_BYTES = len("/.s.PGSQL.65535")

_STRICT = ConfigDict(extra="forbid", strict=True)
_Port = Annotated[int, Field(ge=1, le=65_535)]

SECRETS = ("superuser", "replication", "api-token", "read-token", "app")
APP_USER = "app"
APP_DATABASE = "app"
PROXY_NAME = "proxy"
LOOPBACK = "127.0.0.1"


class DirectoryFormatError(ConfigurationError):
    """A sandbox directory was created by a version of Holdfast with another format."""


@dataclass(frozen=True, slots=True)
class NodePorts:
    """Where a node's PostgreSQL and its agent listen."""

    postgres: _Port
    api: _Port
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT


@dataclass(frozen=True, slots=True)
class ClusterPorts:
    """All ports of a cluster; ``seed`` is what they were drawn with."""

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
        """Every port with the words that name it in cluster.json."""
        for name in ("write", "read", "proxy_api", "etcd_client", "etcd_peer"):
            yield f"ports.{name}", getattr(self, name)
        for node, ports in self.nodes.items():
            yield f"ports.nodes.{node}.postgres", ports.postgres
            yield f"ports.nodes.{node}.api", ports.api
        if self.witness_api is not None:
            yield "ports.witness_api", self.witness_api


@dataclass(frozen=True, slots=True)
class ServerProgram:
    """A server that the cluster was made with."""

    version: str
    source: str
    path: str
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """cluster.json. ``complete`` turns true when the cluster has served for the first time."""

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
    addresses: dict[str, str] = field(default_factory=dict)
    """Of nodes and proxies with hosts of their own, by name; empty if all are on this one."""
    witness: NodeName | None = None
    """A voter without PostgreSQL."""
    pool_mode: PoolMode = "session"
    """How the proxies share server connections."""
    __pydantic_config__: ClassVar[ConfigDict] = _STRICT

    def address(self, name: str) -> str:
        """Where a node or a proxy listens and is reached."""
        return self.addresses.get(name, LOOPBACK)

    @property
    def proxies(self) -> tuple[str, ...]:
        """The names of the proxies."""
        return tuple(name for name in self.addresses if name not in self.nodes) or (PROXY_NAME,)

    @classmethod
    def from_json(cls, text: str, origin: Path) -> ClusterFile:
        """Read the file; raises ConfigurationError if it is not one, or one of another format."""
        try:
            raw = json.loads(text)
            if isinstance(raw, dict) and raw.get("format") not in (FORMAT_VERSION, None):
                raise DirectoryFormatError(
                    f"{origin}: the directory has format {raw['format']}, but this version of Holdfast requires format "
                    f"{FORMAT_VERSION}. Nothing was changed. To keep the data, run the version that created the "
                    f"directory and export it with pg_dump. Stop the cluster with `holdfast down --dir {origin.parent}`, "
                    "and create a new one with another --dir"
                )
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
        """What does not fit together, by the names of the file; None if everything does."""
        if len(set(self.nodes)) < len(self.nodes):
            return f"nodes lists one twice: {', '.join(self.nodes)}"
        min_nodes = MIN_NODES_WITH_WITNESS if self.witness is not None else MIN_NODES
        if not min_nodes <= len(self.nodes) <= MAX_NODES:
            return f"nodes lists {len(self.nodes)}, not {min_nodes} to {MAX_NODES}"
        if (self.witness is None) != (self.ports.witness_api is None) or self.witness in self.nodes:
            return "witness and ports.witness_api belong together, and a witness is none of the nodes"
        if set(self.ports.nodes) != set(self.nodes):
            return f"ports.nodes has {', '.join(self.ports.nodes) or 'none'}, and nodes has {', '.join(self.nodes)}"
        labels_by_port: dict[int, str] = {}
        for label, port in () if self.addresses else self.ports.iter_labelled():
            if port in labels_by_port:
                return f"{labels_by_port[port]} and {label} are both {port}"
            labels_by_port[port] = label
        return None


_CLUSTER_FILE = TypeAdapter(ClusterFile)
_REPAIR_HINT = "correct it, restore the file, or choose another --dir"


def _format_validation_error(error: ErrorDetails) -> str:
    name = ".".join(str(part) for part in error["loc"])
    if error["type"] in ("missing", "unexpected_keyword_argument"):
        return f"{name or 'the whole'} is {'missing' if error['type'] == 'missing' else 'not known'}"
    shown = "" if isinstance(error["input"], dict) else f", not {error['input']!r}"
    return f"{name or 'the whole'}: {format_validation_error(error['type'], error['msg'], error.get('ctx'))}{shown}"


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """Where things are in the directory ``root`` (absolute)."""

    root: Path

    @classmethod
    def from_directory(cls, directory: Path | str) -> ClusterLayout:
        """The layout of a directory, which need not exist yet."""
        return cls(Path(directory).expanduser().absolute())

    @property
    def cluster_file(self) -> Path:
        """What makes the directory a cluster."""
        return self.root / "cluster.json"

    @property
    def config(self) -> Path:
        """Generated configuration."""
        return self.root / "config"

    @property
    def secrets(self) -> Path:
        """Passwords."""
        return self.root / "secrets"

    @property
    def users_file(self) -> Path:
        """The proxy's users."""
        return self.secrets / "users"

    @property
    def run_dir(self) -> Path:
        """The supervisor's own files."""
        return self.root / "run"

    @property
    def etcd_data(self) -> Path:
        """The store's data."""
        return self.root / "etcd" / "data"

    @property
    def etcd_log(self) -> Path:
        """The store's log."""
        return self.root / "etcd" / "etcd.log"

    @property
    def proxy_log(self) -> Path:
        """The proxy's log."""
        return self.root / "proxy" / "proxy.log"

    def node(self, name: str) -> Path:
        """Everything of one node."""
        return self.root / name

    def data_dir(self, name: str) -> Path:
        """A node's data directory."""
        return self.root / name / "data"

    def agent_log(self, name: str) -> Path:
        """The log of a node's agent and of its PostgreSQL's first words."""
        return self.root / name / "log" / "agent.log"

    def node_config(self, name: str) -> Path:
        """The configuration of a node's agent."""
        return self.config / f"{name}.toml"

    def proxy_config(self, name: str = PROXY_NAME) -> Path:
        """The configuration of a proxy."""
        return self.config / f"{name}.toml"

    def socket_dir(self, file: ClusterFile, name: str) -> Path:
        """Where a node's Unix socket is: below ``root`` unless that path is too long for one."""
        return Path(file.socket_root) / name if file.socket_root else self.root / name / "socket"

    def secret_file(self, name: str) -> Path:
        """The file of one secret."""
        return self.secrets / name

    def read_secret(self, name: str) -> str:
        return read_secret(self.secret_file(name))

    def exists(self) -> bool:
        """Whether there is a cluster here; raises ConfigurationError if that may not be looked at."""
        try:
            return self.cluster_file.exists()
        except PermissionError as error:
            raise ConfigurationError(f"--dir {self.root}: {error.strerror}: choose a directory of your own") from error

    def load(self) -> ClusterFile:
        """Read cluster.json; raises ConfigurationError if this is no cluster or one of another format."""
        try:
            text = self.cluster_file.read_text()
        except (FileNotFoundError, NotADirectoryError):
            raise ConfigurationError(
                f"--dir {self.root} holds no Holdfast cluster: create one with `holdfast up --dir {self.root}`"
            ) from None
        except PermissionError as error:
            raise ConfigurationError(f"--dir {self.root}: {error.strerror}: run as the user who made it") from error
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"--dir {self.root}: {self.cluster_file.name} cannot be read: {error}") from error
        return ClusterFile.from_json(text, self.cluster_file)

    def save(self, file: ClusterFile) -> None:
        """Write cluster.json, all or nothing."""
        write_atomically(self.cluster_file, json.dumps(asdict(file), indent=2) + "\n", None, 0o644, synced=True)


def make_node_names(count: int, *, witness: bool = False) -> tuple[str, ...]:
    """The names of the nodes; raises ConfigurationError for a number that makes no cluster."""
    if count < (MIN_NODES_WITH_WITNESS if witness else MIN_NODES):
        raise ConfigurationError(
            f"--nodes {count}: at least {MIN_NODES}, because of two nodes the one that is left after a loss has "
            "nobody to confirm a write; two with --witness"
        )
    if count > MAX_NODES:
        raise ConfigurationError(f"--nodes {count}: at most {MAX_NODES} on one machine")
    return tuple(f"n{number}" for number in range(1, count + 1))


def allocate_ports(
    nodes: tuple[str, ...], requested_port: int | None, *, any_port: bool = False, witness: bool = False
) -> ClusterPorts:
    """Choose the ports of a new cluster; raises EnvironmentFault if ``wish`` (``--port``) is taken.

    ``anywhere`` leaves the usual port to others: for a cluster that lives for a minute only.
    """
    if requested_port is not None and not is_port_free(requested_port):
        raise HostEnvironmentError(
            f"--port {requested_port}: the port is in use or not allowed; choose another, or leave it out"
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
"""Made first in a new directory, by one only."""


def check_directory_unused(layout: ClusterLayout) -> None:
    """Raise ConfigurationError unless a cluster may be made here: an absent or an empty directory."""
    if layout.root.exists() and not layout.root.is_dir():
        raise ConfigurationError(f"--dir {layout.root} is not a directory: choose another")
    if layout.root.is_dir() and any(layout.root.iterdir()):
        raise ConfigurationError(
            f"--dir {layout.root} is not empty and holds no Holdfast cluster: choose another, or empty it"
        )


def needs_short_sockets(layout: ClusterLayout) -> bool:
    """Whether a socket below the directory would have a longer name than the system allows."""
    longest = len(os.fsencode(layout.root / "n99" / "socket")) + _SOCKET_NAME_BYTES
    return longest > _SOCKET_PATH_MAX_BYTES


def make_directories(layout: ClusterLayout, file: ClusterFile, owner: tuple[int, int] | None) -> ClusterFile:
    """Make the directories and the secrets; servers' directories belong to ``owner`` (uid, gid) if given."""
    # Enterable by the servers' user, listable by nobody else; the parts are closed one by one.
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
    write_atomically(layout.users_file, f"{APP_USER} {layout.read_secret('app')}\n", None, synced=True)
    layout.save(file)
    return file


def make_node_directories(layout: ClusterLayout, file: ClusterFile, name: str, owner: tuple[int, int] | None) -> None:
    """Make the directories of one node, as on an empty disk."""
    _make_directory(layout.node(name), 0o711 if owner else 0o700)
    _make_directory(layout.node(name) / "state", 0o700)
    _make_directory(layout.node(name) / "log", 0o700, owner)
    _make_directory(layout.socket_dir(file, name), 0o700, owner)


def ensure_socket_directories(layout: ClusterLayout, file: ClusterFile, owner: tuple[int, int] | None) -> ClusterFile:
    """Make the sockets' directories, in a short place if need be (again after a reboot emptied that place)."""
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
    """Remove the whole cluster from the disk; nothing of it may run any more."""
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
    """Make the cluster's directory ours alone, and leave nothing half-made behind when what happens inside fails.

    Raises ConfigurationError, touching nothing, if somebody else is making a cluster there.
    """
    existed = layout.root.is_dir()
    layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        os.close(os.open(layout.root / _CLAIM_FILE, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    except FileExistsError:
        raise ConfigurationError(
            f"--dir {layout.root}: another `holdfast up` is making a cluster there: wait for it, or choose another"
        ) from None
    try:
        yield
    except BaseException:
        remove_cluster(layout)
        if existed:
            layout.root.mkdir(exist_ok=True)
        raise
