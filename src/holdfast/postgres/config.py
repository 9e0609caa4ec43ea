"""The configuration files that the agent manages: `holdfast.conf`, `pg_hba.conf` and the password file."""

import contextlib
import copy
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path

import structlog
from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import BARRIER_NAME, NODE_NAME, Member
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.region import REGION_APPLICATION_NAME, REGION_SLOT_NODE
from holdfast.core.model.server_view import Upstream
from holdfast.core.model.session_options import LOGIN_GROUP
from holdfast.core.model.sizing import SIZING_PARAMETER, ServerCapacity, SizedParameter, size_server
from holdfast.postgres.capacity import has_known_capacity, measure_capacity
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.tls import ServerTlsFiles, build_verification_options
from holdfast.system.account import is_running_as
from holdfast.system.file_status import path_exists
from holdfast.system.files import make_directory, write_atomically, write_if_changed
from holdfast.system.resolver import address_cache

_log = structlog.get_logger(__name__)

CONF_FILE = "holdfast.conf"
REPLICATION_ROLE = "holdfast_replication"
BARRIER = f"ANY 1 ({BARRIER_NAME})"
SLOT_PREFIX = "holdfast_"
PEER_RULE = "local all postgres peer"
SCRAM_RULE = "local all postgres scram-sha-256"
LOGIN_RULE = f"local all +{LOGIN_GROUP} scram-sha-256"
MAX_SOCKET_PATH_BYTES = 107
"""The size of `sun_path` (unix(7)), excluding the terminator."""

_SETTING_NAME = re.compile(r"\A[a-z_][a-z0-9_]*(\.[a-z_][a-z0-9_]*)*\Z")
_SETTING_LINE = re.compile(r"\A\s*([A-Za-z_][A-Za-z0-9_.]*)\s*(?:=|\s)\s*(.*?)\s*\Z")
_INCLUDE_LINE = re.compile(rf"\A\s*include\s*=?\s*'{re.escape(CONF_FILE)}'")

SIZED_COMMENT = "# Sized for this host:"
"""Precedes the names of the values in `holdfast.conf` that a copy on another host must not inherit."""

DEFAULTS: Mapping[str, str] = {
    "max_connections": "300",
    # The agent needs about a dozen connections, even if it restarts while the server is full.
    "superuser_reserved_connections": "16",
    "max_wal_senders": "20",
    "max_replication_slots": "20",
    # The defaults for 16 MB segments. initdb lowers them for smaller segments.
    "min_wal_size": "80MB",
    "max_wal_size": "1GB",
    "wal_keep_size": "256MB",
    "max_slot_wal_keep_size": "4GB",
    "wal_sender_timeout": "10s",
    "log_line_prefix": "%m [%p] %q%u@%d ",
}
"""Defaults that `postgres.parameters` can override."""

_FIXED: Mapping[str, str] = {
    "fsync": "on",
    "full_page_writes": "on",
    "hot_standby": "on",
    "wal_log_hints": "on",
    "restart_after_crash": "off",
    "password_encryption": "scram-sha-256",
    "recovery_target_timeline": "latest",
    "restore_command": "",
    "wal_receiver_timeout": "5s",
    "wal_receiver_status_interval": "1s",
    # A standby waits this long before it requests a new timeline, which delays the end of the barrier.
    "wal_retrieve_retry_interval": "50ms",
    "recovery_min_apply_delay": "0",
    "update_process_title": "on",
    "lc_messages": "C",
    "logging_collector": "on",
    "log_destination": "stderr",
    "log_filename": "postgresql-%Y%m%d-%H%M%S.log",
    "log_rotation_size": "20MB",
    "log_rotation_age": "1d",
    "log_file_mode": "0600",
}
"""Settings on which the failover protocol and the agent's monitoring depend."""

KNOWN_ADDRESS_MARKER = "target_session_attrs"
"""An option that is given, with its default, only if ``hostaddr`` holds `Upstream.known_addresses`."""
_WALSENDER_OPTIONS = "-c wal_sender_timeout=5s -c tcp_user_timeout=5s -c idle_session_timeout=0"
"""Options for a standby's walsender, so that it releases the slot as soon as the walreceiver times out.

A physical walsender runs no SQL and ignores role and database defaults. The full set of session options could exceed
the 1024 bytes that PostgreSQL keeps of `primary_conninfo`.
"""

_COMPUTED = frozenset(
    {"listen_addresses", "port", "unix_socket_directories", "cluster_name", "log_directory"}
    | {"synchronous_standby_names", "primary_conninfo", "primary_slot_name"}
)
_FORBIDDEN = frozenset(
    {"data_directory", "config_file", "hba_file", "ident_file", "external_pid_file", "promote_trigger_file"}
    | {"include", "include_dir", "include_if_exists"}
    | {"recovery_target", "recovery_target_action", "recovery_target_inclusive", "recovery_target_lsn"}
    | {"recovery_target_name", "recovery_target_time", "recovery_target_xid"}
)
_RESTRICTED: Mapping[str, frozenset[str]] = {
    "wal_level": frozenset({"replica", "logical"}),
    "synchronous_commit": frozenset({"on", "remote_apply"}),
}
"""Settings that accept only these values. Lower ones could lose acknowledged commits."""
_PINNED = ("synchronous_commit", "fsync", "full_page_writes", "wal_log_hints")
_TRUE = ("on", "true", "yes", "1")
_FALSE = ("off", "false", "no", "0")
_IDENT_MAP = "holdfast"
_STANDBY_DELAY_SETTINGS = ("max_standby_streaming_delay", "max_standby_archive_delay")
_NO_FEEDBACK: Mapping[str, str] = {"wal_receiver_status_interval": "0", "wal_receiver_timeout": "0"}
"""With these, an apply worker reports its position only if the publisher asks (`send_feedback` in worker.c)."""
_DYNAMIC = frozenset(
    {"synchronous_standby_names", "primary_conninfo", "primary_slot_name", *_STANDBY_DELAY_SETTINGS, *_NO_FEEDBACK}
)

MANAGED_SETTINGS = _COMPUTED | _FORBIDDEN | frozenset(_FIXED)
"""Settings that are not allowed in `postgres.parameters`."""
STRIPPED_SETTINGS = MANAGED_SETTINGS | frozenset(_RESTRICTED) | frozenset(_STANDBY_DELAY_SETTINGS)
"""Settings that are removed from `postgresql.auto.conf`, which would override `holdfast.conf`."""


class HbaState(Enum):
    """Differences between `pg_hba.conf` and the rules that the agent generates."""

    UNCHANGED = auto()
    EDITED = auto()
    MANAGED_RULES_CHANGED = auto()
    """The rules for the agent and for replication are missing, or other rules precede them."""


@dataclass(frozen=True, slots=True)
class RuntimeConfig:
    """The settings that change while the server runs."""

    synchronous_names: str = BARRIER
    upstream: Upstream | None = None
    application_name: str | None = None
    cancel_conflicts: bool = False
    """Cancel every query that replay would have to wait for."""

    @property
    def uses_slot(self) -> bool:
        """True if the standby streams through its replication slot, which requires a member's or the relay's name."""
        name = self.application_name
        return self.upstream is not None and (name in (None, REGION_APPLICATION_NAME) or bool(Member.parse(name or "")))


class ConfigWriter:
    """Writer of one server's configuration files. The caller must reload the server.

    Files are not synced, because that could delay a promotion and every start rewrites them.
    """

    def __init__(
        self, settings: PostgresSettings, node: str, installation: Installation, layout: InstanceLayout
    ) -> None:
        """Validate the settings. Raises `ConfigurationError`."""
        self._settings = settings
        self._node = node
        self._layout = layout
        self._hba_file = layout.data_dir / "pg_hba.conf"
        self.tls = ServerTlsFiles(settings.tls, layout)
        self._listen_addresses: list[str] = []
        self._previous_peers: set[str] = set()
        self._peers_file = layout.agent_dir / "peers"
        self.peer_addresses: Collection[str] = ()
        """Addresses of the other agents. They are stored, so that a restart without the DCS keeps them admitted."""
        with contextlib.suppress(OSError, ValueError):
            self.peer_addresses = [str(ip_address(line)) for line in self._peers_file.read_text().split()]
        self.isolation_hba: Collection[str] | None = None
        """Rules that replace `postgres.hba` while the node is isolated."""
        # The agent logs in through this rule too, so peer authentication requires that it runs as postgres.
        self._superuser_rule = PEER_RULE if is_running_as("postgres") else SCRAM_RULE
        self.agent_user: str | None = None
        """OS user for peer authentication of the agent, set while the superuser password does not match its file."""
        self.needs_feedback = False
        """True while the server has logical slots, whose catalog rows its primary must keep."""
        self.allows_apply_feedback = False
        """True while a primary's subscriptions are known to confirm only what the quorum has."""
        self.recycles_wal = True
        """False while free space is low, so that checkpoints return WAL segments to the file system."""
        self.uses_syncfs = False
        """True if the next start syncs whole file systems instead of each file, unless a parameter says otherwise."""
        self.is_dumping = False
        """True while pg_dump runs, whose snapshot the primary must not remove rows from."""
        self._trial_parameters: dict[str, str] | None = None
        self.configure(settings, ClusterConfig())
        self._capacity: ServerCapacity | None = None
        self._sizing = ""
        """The value of `SIZING_PARAMETER` in `postgresql.conf`."""
        with contextlib.suppress(OSError):  # there may be no data directory yet
            self.measure_host()
        if ignored := sorted(self._parameters.keys() & self.tls.parameters.keys()):
            _log.warning("[tls] overrides settings in postgres.parameters", names=ignored, node=node)
        self.socket = settings.socket_dir / f".s.PGSQL.{settings.port}"
        length = len(bytes(self.socket))
        if length > MAX_SOCKET_PATH_BYTES:
            raise ConfigurationError(
                f"socket path {self.socket} is {length} bytes long, but the maximum is {MAX_SOCKET_PATH_BYTES}: "
                "choose a shorter postgres.socket_dir"
            )

    def configure(self, settings: PostgresSettings, cluster_config: ClusterConfig) -> None:
        """Use these parameters and HBA rules from the next write on. Raises `ConfigurationError` without a change."""
        shared = validate_parameters(cluster_config.parameters, "the cluster-wide configuration")
        for rule in cluster_config.hba:
            if not rule.isprintable() or rule.endswith("\\") or rule.startswith("include"):
                raise ConfigurationError(f"invalid HBA rule {rule!r}: write one complete rule, separated by spaces")
        self.node_parameters = validate_parameters(settings.parameters, "postgres.parameters")
        shared = shared if self._trial_parameters is None else self._trial_parameters
        self._settings = settings
        self.cluster_config = cluster_config
        self._parameters = shared | self.node_parameters

    def measure_host(self) -> None:
        """Size the server for the present host and data directory from the next write on. Raises OSError."""
        if has_known_capacity(self._settings):
            self._sizing = dict(read_settings(self._layout.data_dir / "postgresql.conf")).get(SIZING_PARAMETER, "")
            self._capacity = measure_capacity(self._settings, self._layout.wal_dir)

    def list_sized_parameters(self) -> tuple[SizedParameter, ...]:
        """Return the defaults for this host that no configured parameter overrides."""
        values = {**DEFAULTS, SIZING_PARAMETER: self._sizing, **self._parameters}
        if self._capacity is None or values[SIZING_PARAMETER].strip().lower() not in _TRUE:
            return ()
        connections = values["max_connections"].strip()
        if not connections.isdecimal():  # such as 1e3; sizing for a smaller number could exhaust the memory
            return ()
        sized = size_server(self._capacity, int(connections), self._settings.wal_segment_mib)
        return tuple(parameter for parameter in sized if parameter.name not in self._parameters)

    def set_trial_parameters(self, parameters: Mapping[str, str] | None) -> None:
        """Use a canary's parameters instead of the cluster-wide ones from the next write on; with None, stop that."""
        self._trial_parameters = None if parameters is None else validate_parameters(parameters, "the canary")
        self.configure(self._settings, self.cluster_config)

    def preview(self, settings: PostgresSettings, cluster_config: ClusterConfig) -> ConfigWriter:
        """Return a writer for rendering the files of another configuration, without isolation. See `configure`."""
        writer = copy.copy(self)
        writer.isolation_hba = writer._trial_parameters = None
        writer.configure(settings, cluster_config)
        return writer

    def are_parameters_outdated(self) -> bool:
        """Return whether `holdfast.conf` exists and differs from the configured parameters."""
        written = dict(read_settings(self._layout.data_dir / CONF_FILE))
        desired = self._merge_settings(RuntimeConfig())
        return bool(written) and any(written.get(n) != desired.get(n) for n in {*written, *desired} - _DYNAMIC)

    def write(self, runtime: RuntimeConfig) -> None:
        """Write all files for `runtime`: the password file first, the settings last."""
        data_dir = self._layout.data_dir
        owner = self._layout.owner
        if runtime.upstream is None:
            self._layout.passfile.unlink(missing_ok=True)
        else:
            self.write_passfile(self._layout.passfile)
        self.tls.install()
        self.write_hba()
        self._ensure_include()
        if removed := strip_managed_settings(data_dir / "postgresql.auto.conf", self._layout):
            _log.warning("removed ALTER SYSTEM settings that Holdfast manages", names=removed, node=self._node)
        write_if_changed(data_dir / CONF_FILE, self.render(runtime), owner)

    def choose_listen_addresses(self) -> list[str]:
        """Set ``listen_addresses`` for a start, with known addresses for the names that do not resolve.

        Return the first replacement of each configured entry.
        """
        choices = [address_cache.replace_unresolvable(host) for host in self._settings.bound_addresses]
        self._listen_addresses = [address for addresses in choices for address in addresses]
        return [addresses[0] for addresses in choices]

    def write_peers(self, addresses: Collection[str]) -> None:
        """Set and store `peer_addresses`. They apply from the next `write_hba`."""
        make_directory(self._layout.agent_dir, self._layout.owner)
        write_if_changed(self._peers_file, "".join(f"{address}\n" for address in addresses), self._layout.owner)
        self._previous_peers.update(self.peer_addresses)
        self.peer_addresses = addresses

    def write_barrier(self) -> None:
        """Configure a stopped server so that, whatever starts it, it neither streams nor acknowledges commits."""
        self._layout.passfile.unlink(missing_ok=True)
        write_if_changed(self._layout.data_dir / CONF_FILE, self.render(RuntimeConfig()), self._layout.owner)

    def write_passfile(self, path: Path, *, superuser: bool = False) -> None:
        """Write a password file that applies to any host, for the replication role or the superuser."""
        role, kind = ("postgres", "superuser") if superuser else (REPLICATION_ROLE, "replication")
        password = read_secret(getattr(self._settings, f"{kind}_password_file"), f"postgres.{kind}_password_file")
        escaped = password.replace("\\", "\\\\").replace(":", "\\:")
        write_if_changed(path, f"*:*:*:{role}:{escaped}\n", self._layout.owner)

    def render(self, runtime: RuntimeConfig) -> str:
        """Return the contents of `holdfast.conf`."""
        lines = "".join(f"{name} = {quote_setting(value)}\n" for name, value in self._merge_settings(runtime).items())
        if sized := " ".join(parameter.name for parameter in self.list_sized_parameters()):
            lines += f"{SIZED_COMMENT} {sized}\n"
        return f"# Written by Holdfast. Edits are overwritten; use postgres.parameters instead.\n{lines}"

    def build_upstream(self, runtime: RuntimeConfig) -> tuple[str, str]:
        """Return the values of ``primary_conninfo`` and ``primary_slot_name``."""
        node = REGION_SLOT_NODE if runtime.application_name == REGION_APPLICATION_NAME else self._node
        return self._build_conninfo(runtime), get_slot_name(node) if runtime.uses_slot else ""

    def sends_feedback(self, runtime: RuntimeConfig) -> bool:
        """Return whether the WAL receiver of a standby, or the apply workers of a primary, report their positions."""
        if runtime.upstream is not None:
            return True
        return self.allows_apply_feedback and runtime.synchronous_names != BARRIER

    def find_conflicts(self, options: Mapping[str, str]) -> list[str]:
        """Return the names of the command-line settings that keep the agent from managing the server."""
        desired = self._merge_settings(RuntimeConfig())
        # Patroni passes these two. Other values are harmless while the server also listens on postgres.host.
        desired["cluster_name"] = options.get("cluster_name", "")
        addresses = {address.strip() for address in options.get("listen_addresses", "").split(",")}
        needed = self._settings.local_address
        if addresses & {"*", "::" if ":" in needed else "0.0.0.0", needed}:
            desired["listen_addresses"] = options["listen_addresses"]
        return sorted(
            name
            for name, value in options.items()
            if name in _DYNAMIC or (name in MANAGED_SETTINGS and value != desired.get(name))
        )

    def _merge_settings(self, runtime: RuntimeConfig) -> dict[str, str]:
        conninfo, slot = self.build_upstream(runtime)
        computed = {
            "listen_addresses": ",".join(self._listen_addresses or self._settings.bound_addresses),
            "port": str(self._settings.port),
            "unix_socket_directories": str(self._settings.socket_dir),
            "cluster_name": self._node,
            "log_directory": str(self._layout.log_dir),
            "synchronous_standby_names": runtime.synchronous_names,
            "primary_conninfo": conninfo,
            "primary_slot_name": slot,
            **self.tls.parameters,
            **({"hot_standby_feedback": "on"} if self.needs_feedback or self.is_dumping else {}),
            **({} if self.recycles_wal else {"wal_recycle": "off"}),
            **({} if self.sends_feedback(runtime) else _NO_FEEDBACK),
        }
        delays = dict.fromkeys(_STANDBY_DELAY_SETTINGS, "0") if runtime.cancel_conflicts else {}
        restricted = {"wal_level": "replica", "synchronous_commit": "on"}
        sync_method = {"recovery_init_sync_method": "syncfs"} if self.uses_syncfs else {}
        sized = {parameter.name: parameter.value for parameter in self.list_sized_parameters()}
        defaults = {**DEFAULTS, **sized, **self.tls.defaults, **restricted, **sync_method}
        return {**defaults, **self._parameters, **_FIXED, **computed, **delays}

    def build_pinned_options(self) -> list[str]:
        """Return postmaster options for the durability settings; they take precedence over ALTER SYSTEM."""
        values = {"synchronous_commit": "on", **self._parameters, **_FIXED}
        return [f"--{name}={values[name].strip().lower()}" for name in _PINNED]

    def render_hba(self) -> str:
        """Return the contents of `pg_hba.conf`: Holdfast's rules, the cluster-wide ones, then `postgres.hba`."""
        shared = ["# holdfast config", *self.cluster_config.hba] if self.cluster_config.hba else []
        extra_rules = [*shared, "# postgres.hba", *self._settings.hba]
        if self.isolation_hba is not None:
            extra_rules = ["# Isolated: postgres.hba applies again when isolation ends.", *self.isolation_hba]
        return "\n".join(
            ["# Written by Holdfast. Use postgres.hba instead.", *self._build_managed_hba(), *extra_rules, ""]
        )

    def _build_managed_hba(self, extra_peers: Collection[str] = ()) -> list[str]:
        peers = ["samenet", "127.0.0.1/32", "::1/128", *map(_to_cidr, (*self.peer_addresses, *extra_peers))]
        superuser_rule = self._superuser_rule if self.agent_user is None else f"{PEER_RULE} map={_IDENT_MAP}"
        managed = [superuser_rule, f"local replication {REPLICATION_ROLE} scram-sha-256"]
        kind = "host" if self._settings.tls is None else "hostssl"
        if self._settings.tls is not None:
            roles = "all" if self._settings.require_tls else REPLICATION_ROLE
            managed += [f"hostnossl all {roles} all reject", f"hostnossl replication {roles} all reject"]
        for peer in peers:
            managed.append(f"{kind} replication {REPLICATION_ROLE} {peer} scram-sha-256")
            managed.append(f"{kind} postgres {REPLICATION_ROLE} {peer} scram-sha-256")
        return [*managed, LOGIN_RULE]

    def inspect_hba(self) -> HbaState:
        """Return whether ``pg_hba.conf`` is unchanged, edited, or lacks Holdfast's rules. Raises OSError."""
        managed = self._build_managed_hba()
        rules = _list_rules(self._hba_file.read_text(errors="replace"))
        if rules[: len(managed)] != managed:
            return HbaState.MANAGED_RULES_CHANGED
        return HbaState.UNCHANGED if rules == _list_rules(self.render_hba()) else HbaState.EDITED

    def list_manual_hba(self) -> list[str]:
        """Return the rules for clients that were added to ``pg_hba.conf`` by hand. Raises OSError."""
        known = {*_list_rules(self.render_hba()), SCRAM_RULE, PEER_RULE}
        rules = _list_rules(self._hba_file.read_text(errors="replace").replace("\\\n", ""))
        return [rule for rule in rules if rule not in known and REPLICATION_ROLE not in rule.split()]

    def restore_managed_hba(self) -> None:
        """Put Holdfast's own rules first in ``pg_hba.conf``, keeping the operator's. Raises OSError."""
        managed = [line.encode() for line in self._build_managed_hba()]
        previous = [line.encode() for line in self._build_managed_hba(self._previous_peers)]
        previous.append(SCRAM_RULE.encode())  # written by `holdfast adopt`, which may run as root
        lines = self._hba_file.read_bytes().splitlines()
        # Below this heading, a rule is the operator's even if it equals one of Holdfast's.
        end = lines.index(b"# postgres.hba") if b"# postgres.hba" in lines else len(lines)
        rest = [line for line in lines[:end] if line not in managed + previous] + lines[end:]
        write_atomically(self._hba_file, b"\n".join([*managed, *rest, b""]), self._layout.owner)

    def write_hba(self) -> bool:
        """Write `pg_hba.conf`, and return whether it changed."""
        if self.agent_user is not None:
            self._write_ident(self.agent_user)
        return write_if_changed(self._hba_file, self.render_hba(), self._layout.owner)

    def _write_ident(self, user: str) -> None:
        """Map the agent's OS user in `pg_ident.conf`, replacing any other node's entry and keeping all other lines."""
        path = self._layout.data_dir / "pg_ident.conf"
        line = f'{_IDENT_MAP} "{user}" postgres'.encode()
        lines = path.read_bytes().splitlines() if path_exists(path) else []
        desired = [*(other for other in lines if not other.startswith(f"{_IDENT_MAP} ".encode())), line]
        if lines != desired:
            write_atomically(path, b"\n".join([*desired, b""]), self._layout.owner)

    def read_runtime_config(self) -> RuntimeConfig:
        """Read the runtime settings that a previous agent process wrote."""
        runtime = RuntimeConfig()
        slot = ""
        for name, value in read_settings(self._layout.data_dir / CONF_FILE):
            if name == "synchronous_standby_names":
                runtime = replace(runtime, synchronous_names=value)
            elif name == "max_standby_streaming_delay":
                runtime = replace(runtime, cancel_conflicts=value == "0")
            elif name == "primary_conninfo" and value:
                options = conninfo_to_dict(value)
                written = str(options.get("application_name"))
                is_remote = written == REGION_APPLICATION_NAME
                upstream = replace(parse_upstream(options), is_remote=is_remote)
                application_name = written if is_remote or Member.parse(written) else None
                runtime = replace(runtime, upstream=upstream, application_name=application_name)
            elif name == "primary_slot_name":
                slot = value
        # Without a slot, omit the name so that the configuration differs and is rewritten.
        return runtime if slot else replace(runtime, application_name=None)

    def _build_conninfo(self, runtime: RuntimeConfig) -> str:
        if runtime.upstream is None:
            return ""
        name = runtime.application_name or f"{self._node}_unnamed"
        extra = {"options": _WALSENDER_OPTIONS, **build_verification_options(self.tls.ca_file)}
        return build_upstream_conninfo(runtime.upstream, name, self._layout.passfile, **extra)

    def _ensure_include(self) -> None:
        path = self._layout.data_dir / "postgresql.conf"
        content = path.read_bytes() if path_exists(path) else b""  # it can have any encoding
        kept = [line for line in content.splitlines() if not _INCLUDE_LINE.match(line.decode(errors="replace"))]
        desired = b"\n".join([*kept, f"include '{CONF_FILE}'".encode(), b""])
        if content != desired:
            write_atomically(path, desired, self._layout.owner)


def get_slot_name(node: str) -> str:
    """Return the name of a node's physical replication slot, which is the same on every server.

    Slot names allow neither hyphens nor dots. No two nodes share a slot, because a node's name has no underscore and
    no adjacent separators.
    """
    return SLOT_PREFIX + node.replace(".", "__").replace("-", "_")


def get_slot_node(slot: str) -> str:
    """Return the node that a slot belongs to; the inverse of `get_slot_name`."""
    return slot.removeprefix(SLOT_PREFIX).replace("__", ".").replace("_", "-")


def add_known_addresses(upstream: Upstream) -> Upstream:
    """Return ``upstream`` with the addresses that this process knows, so that libpq does not depend on DNS."""
    if upstream.ip_address is not None:
        return upstream
    if addresses := address_cache.get(upstream.host):
        address_cache.refresh(upstream.host)  # nothing else looks up a proxy of another region again
    return replace(upstream, known_addresses=addresses)


def parse_upstream(options: Mapping[str, object]) -> Upstream:
    """Return the server in the options of `build_upstream_conninfo`. Raises `ValueError` for an invalid port."""
    node = str(options.get("fallback_application_name") or "")
    host = str(options.get("host", ""))
    port = int(str(options.get("port") or 5432))
    addresses = str(options.get("hostaddr") or "")
    if addresses and KNOWN_ADDRESS_MARKER in options:
        return Upstream(node, host.partition(",")[0], port, known_addresses=tuple(addresses.split(",")))
    return Upstream(node, host, port, ip_address=addresses or None)


@lru_cache(maxsize=16)
def build_upstream_conninfo(upstream: Upstream, application_name: str, passfile: Path, **extra: str | int) -> str:
    """Return a connection string for the replication role, with short timeouts and no password."""
    known = upstream.known_addresses
    if known:
        extra[KNOWN_ADDRESS_MARKER] = "any"
    return make_conninfo(
        "",
        host=",".join([upstream.host] * len(known)) or upstream.host,  # the name that the certificate must have
        hostaddr=",".join(known) or upstream.ip_address,
        port=upstream.port,
        user=REPLICATION_ROLE,
        application_name=application_name,
        passfile=str(passfile),
        connect_timeout=20,  # for a login on a saturated host; tcp_user_timeout detects a dead one
        keepalives=1,
        keepalives_idle=2,
        keepalives_interval=1,
        keepalives_count=3,
        tcp_user_timeout=5000,
        gssencmode="disable",
        **({"fallback_application_name": upstream.node} if NODE_NAME.match(upstream.node) else {}),
        **extra,
    )


@lru_cache(maxsize=16)
def parse_upstream_address(conninfo: str) -> str | None:
    """Return `host:port` of a `primary_conninfo` like `Upstream.address`, or None if it is empty."""
    if not conninfo.strip():
        return None
    try:
        return parse_upstream(conninfo_to_dict(conninfo)).address
    except ProgrammingError, ValueError:
        return "unreadable"


def read_secret(path: Path, setting: str) -> str:
    """Return the first line of a password file. Raises `ConfigurationError`, which names `setting`."""
    try:
        text = path.read_text()
    except OSError as error:
        raise ConfigurationError(
            f"{setting} = {str(path)!r} cannot be read: {error.strerror}", setting=setting
        ) from error
    except UnicodeDecodeError as error:
        raise ConfigurationError(
            f"{setting} = {str(path)!r} is not UTF-8: save the file in UTF-8", setting=setting
        ) from error
    secret = text.splitlines()[0] if text else ""
    if not secret:
        raise ConfigurationError(
            f"{setting} = {str(path)!r} is empty: write the password on its first line", setting=setting
        )
    if secret.startswith("$ANSIBLE_VAULT;"):  # this header would be a password that everyone knows
        raise ConfigurationError(
            f"{setting} = {str(path)!r} is encrypted with Ansible Vault: decrypt it first", setting=setting
        )
    return secret


def strip_managed_settings(auto_conf: Path, layout: InstanceLayout) -> list[str]:
    """Remove the settings that Holdfast manages from `postgresql.auto.conf`, and return their names."""
    try:
        lines = auto_conf.read_bytes().splitlines()  # ALTER SYSTEM writes in the encoding of its database
    except FileNotFoundError:
        return []
    kept = []
    removed = []
    for line in lines:
        match = _SETTING_LINE.match(line.decode(errors="replace"))
        # Logical replication slots keep a server from starting without this value.
        is_logical = match and (match[1].lower(), match[2].strip("'").lower()) == ("wal_level", "logical")
        if match and match[1].lower() in STRIPPED_SETTINGS and not is_logical:
            removed.append(match[1].lower())
        else:
            kept.append(line)
    if removed:
        write_atomically(auto_conf, b"\n".join([*kept, b""]), layout.owner)
    return removed


def read_settings(path: Path) -> list[tuple[str, str]]:
    """Parse a file that `ConfigWriter` wrote. Return an empty list if it is unreadable."""
    try:
        return parse_settings_file(path.read_text(errors="replace"))
    except OSError:
        return []


def parse_settings_file(text: str) -> list[tuple[str, str]]:
    """Return the names and values in text that `ConfigWriter` rendered."""
    settings = []
    for line in text.splitlines():
        match = _SETTING_LINE.match(line)
        if match and not line.startswith("#"):
            value = match[2]
            if value.startswith("'") and value.endswith("'"):
                value = value[1:-1].replace("''", "'").replace("\\\\", "\\")
            settings.append((match[1].lower(), value))
    return settings


def quote_setting(value: str) -> str:
    return "'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


def validate_parameters(parameters: Mapping[str, str], source: str) -> dict[str, str]:
    """Return the parameters by lower-case name. Raises `ConfigurationError` for one that Holdfast does not permit."""
    checked = {}
    for raw_name, value in parameters.items():
        name = raw_name.strip().lower()
        if name in MANAGED_SETTINGS:
            raise ConfigurationError(f"{source} cannot set {name}: Holdfast manages it; remove the entry")
        if not _SETTING_NAME.match(name):
            raise ConfigurationError(f"{source}: {raw_name!r} is not the name of a PostgreSQL setting")
        if "\n" in value or "\0" in value:
            raise ConfigurationError(f"{source}: the value of {name} must be one line")
        if name == SIZING_PARAMETER and value.strip().lower() not in (*_TRUE, *_FALSE):
            raise ConfigurationError(f"{source}: {name} = {value!r} is not a Boolean value: use on or off")
        allowed = _RESTRICTED.get(name)
        if allowed is not None and value.strip().lower() not in allowed:
            raise ConfigurationError(
                f"{source}: {name} = {value!r} would break the cluster's guarantees; use {' or '.join(sorted(allowed))}"
            )
        checked[name] = value
    return checked


def _list_rules(hba: str) -> list[str]:
    return [rule for line in hba.splitlines() if (rule := line.strip()) and not rule.startswith("#")]


def _to_cidr(address: str) -> str:
    if "/" in address or not re.fullmatch(r"[0-9.]+|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*", address):
        return address  # a network, or a host name
    return f"{address}/128" if ":" in address else f"{address}/32"
