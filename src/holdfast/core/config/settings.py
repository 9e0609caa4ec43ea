"""Models of the configuration files of the agent, the witness, the proxy and the commands."""

import contextlib
import re
import tomllib
from collections.abc import Mapping
from ipaddress import IPv4Address, ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from pydantic import AfterValidator, BaseModel, Field, ValidationError, field_validator, model_validator

from holdfast.core.config.extension import Extensible, add_sections, list_feature_settings
from holdfast.core.config.overrides import SettingPath, apply_overrides
from holdfast.core.config.removed_settings import drop_removed_settings
from holdfast.core.config.thresholds import Thresholds
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.validation import (
    CLUSTER_NAME_PATTERN,
    ROLE_PATTERN,
    ZONE_PATTERN,
    SecretUrl,
    Section,
    format_validation_error,
    suggest_setting,
)
from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.secret import Secret
from holdfast.core.model.topology import DNS_NAME, ClusterTopology

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails


Port = int
PoolMode = Literal["session", "transaction"]
ClientTlsMode = Literal["disable", "allow", "require", "verify-ca"]
ServerTlsMode = Literal["disable", "prefer", "require", "verify-ca", "verify-full"]
ClusterName = Annotated[str, Field(pattern=CLUSTER_NAME_PATTERN)]
ZoneName = Annotated[str, Field(pattern=ZONE_PATTERN)]
_INITDB_OPTIONS = (
    *("--locale=", "--no-locale", "--lc-collate=", "--lc-ctype=", "--lc-monetary=", "--lc-numeric=", "--lc-time="),
    *("--locale-provider=", "--icu-locale=", "--icu-rules=", "--builtin-locale="),
    *("--encoding=", "--text-search-config=", "--data-checksums", "--no-data-checksums"),
)
_LOOPBACK_BY_WILDCARD = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}


_MAY_HOLD_SECRET = re.compile(r"command|on_role_change|webhooks|endpoint|url|basic_auth|^postgres\.(hba|parameters)")
"""The settings whose invalid values are not repeated in an error message."""
_URL_USER = re.compile(r"(?<=://)([^/]*)@")


def _normalize_urls(urls: tuple[str, ...], example: str) -> tuple[str, ...]:
    for url in urls:
        if not url.startswith(("http://", "https://")):
            raise ValueError(f"should be a URL such as {example}")
    return tuple(_URL_USER.sub("", url, count=1).rstrip("/") for url in urls)


class TlsSettings(Section):
    """``[tls]``: verified TLS on every link of the process."""

    ca_file: Path
    """CA certificates that are trusted to identify servers and clients."""
    cert_file: Path
    """Certificate of this host, followed by its intermediate certificates; used as server and as client."""
    key_file: Path
    """Unencrypted private key of that certificate."""


def _normalize_networks(networks: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return tuple(str(ip_network(address, strict=False)) for address in networks)
    except ValueError as error:
        raise ValueError(f"{error}: write an address, or a network such as 10.0.0.0/24") from error


class SecuredSection(Section):
    """Base of the sections to which the ``[tls]`` section of the same file applies."""

    _tls: TlsSettings | None = None

    @property
    def tls(self) -> TlsSettings | None:
        return self._tls

    def with_tls(self, tls: TlsSettings) -> Self:
        """Return a copy that uses ``tls``. Raises `ValueError` if the section names a plaintext URL."""
        defaults = {name: value for name, value in self._get_defaults(tls).items() if name not in self.model_fields_set}
        secured = self.model_copy()
        vars(secured).update(defaults)  # not as an update of the copy, which would count them as explicitly set
        secured._tls = tls
        return secured

    def _get_defaults(self, tls: TlsSettings) -> dict[str, Any]:
        return {}


def _require_https(setting: str, urls: tuple[str, ...]) -> None:
    for url in urls:
        if not url.startswith("https://"):
            raise ValueError(f"{setting} contains {url}, but [tls] allows no unencrypted link: use https://")


class ProcessSettings(Section):
    """Base of the configuration files, each of which has an optional ``tls`` field."""

    @model_validator(mode="after")
    def _apply_tls(self) -> Self:
        tls = vars(self)["tls"]
        for name, section in list(self):
            if tls is not None and isinstance(section, SecuredSection):
                vars(self)[name] = section.with_tls(tls)  # the model is frozen
        return self


class ListeningSection(SecuredSection):
    """Base of the sections that describe a server."""

    host: str = "127.0.0.1"
    """Address or DNS name at which other hosts connect."""
    listen_addresses: tuple[str, ...] = ()
    """Addresses or names to listen on; `*` means all. Default: only `host`."""

    @field_validator("listen_addresses")
    @classmethod
    def _validate_listen_addresses(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for address in value:
            if not re.fullmatch(r"\*|[\w.-]+|[\w.%-]*(:[\w.%-]*){2,}", address):
                raise ValueError(f'{address!r} is invalid: list addresses without ports, as in ["10.0.1.10", "::1"]')
        return ("*",) if "*" in value else value

    @property
    def bound_addresses(self) -> tuple[str, ...]:
        return self.listen_addresses or (self.host,)

    @property
    def local_address(self) -> str:
        """An address at which this host reaches the server, even if `host` belongs to a NAT gateway."""
        if self.host in self.bound_addresses:
            return self.host
        first = self.bound_addresses[0]
        return _LOOPBACK_BY_WILDCARD.get(first, first)


def _require_reachable(host: str) -> str:
    if host in _LOOPBACK_BY_WILDCARD or "," in host:
        raise ValueError("should be one address at which other hosts can connect (see also listen_addresses)")
    return host


class DcsSettings(SecuredSection):
    """``[dcs]``: connection to etcd."""

    endpoints: tuple[str, ...] = Field(min_length=1)
    """URLs of the etcd members."""
    managed: bool = False
    """Treat etcd as set up by `holdfast init`: `holdfast node add`, `node remove` and `failover --force`
    change its members, and running processes replace `endpoints` with the current members."""
    ca_file: Path | None = None
    """CA certificate for https endpoints. Default: `tls.ca_file`."""
    cert_file: Path | None = None
    """Client certificate. Default: `tls.cert_file`."""
    key_file: Path | None = None
    """Private key of the client certificate."""
    user: str | None = None
    """User name for etcd authentication."""
    password_file: Path | None = None
    """File with the password of that user."""
    enable_auth: bool = False
    """Enable etcd's authentication whenever a login finds it disabled, creating the user `root` with `password_file`.
    Requires `user = "root"`. Use it only if etcd serves no other application."""
    reader_password_file: Path | None = None
    """File with the password of the read-only etcd user `holdfast_reader`, which `enable_auth` then creates too."""
    proxy_password_file: Path | None = None
    """Likewise for the user `holdfast_proxy`, which can write only the keys that proxies maintain."""
    basic_auth: Secret | None = None
    """`USER:PASSWORD`, URL-encoded, for a reverse proxy in front of etcd. Default: that of a URL in `endpoints`."""

    @model_validator(mode="before")
    @classmethod
    def _extract_basic_auth(cls, values: object) -> object:
        """Keep the credentials that `_normalize_urls` removes, because messages name the endpoints."""
        if isinstance(values, dict) and isinstance(urls := values.get("endpoints"), list | tuple):
            found = next(filter(None, (_URL_USER.search(str(url)) for url in urls)), None)
            if found is not None:
                return {"basic_auth": found[1], **values}
        return values

    @model_validator(mode="after")
    def _validate_enable_auth(self) -> Self:
        if self.enable_auth and self.user != "root":
            raise ValueError('dcs.enable_auth needs dcs.user = "root"')
        for name in ("reader_password_file", "proxy_password_file"):
            if getattr(self, name) is not None and not self.enable_auth:
                raise ValueError(f"dcs.{name} has no effect: set dcs.enable_auth, or remove it")
        return self

    @field_validator("endpoints")
    @classmethod
    def _validate_urls(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        return _normalize_urls(value, "http://host:2379 or https://host:2379")

    def _get_defaults(self, tls: TlsSettings) -> dict[str, Any]:
        _require_https("dcs.endpoints", self.endpoints)
        return {"ca_file": tls.ca_file} if self.model_fields_set & {"cert_file", "key_file"} else dict(tls)


def validate_initdb_options(options: tuple[str, ...]) -> tuple[str, ...]:
    """Return ``options``. Raises `ValueError` for one that Holdfast sets itself or does not support."""
    for option in options:
        name, separator, _ = option.partition("=")
        if name + separator not in _INITDB_OPTIONS:
            raise ValueError(f"initdb option {option!r} is not supported: use {', '.join(_INITDB_OPTIONS)}")
    return options


InitdbOptions = Annotated[tuple[str, ...], AfterValidator(validate_initdb_options)]


class PostgresSettings(ListeningSection):
    """``[postgres]``: the server that the agent manages."""

    data_dir: Path
    """Data directory. The agent creates it."""
    bin_dir: Path | None = None
    """Directory of the PostgreSQL programs. If it is unset or of another major version than the data, they are
    detected automatically."""
    allow_untested_version: int | None = None
    """Major version that a cluster may be created with, adopted with or upgraded to, although it is not tested."""
    port: Port = Field(ge=1, le=65535)
    """PostgreSQL port."""
    socket_dir: Path
    """Directory of the Unix socket that the agent uses."""
    os_user: str | None = None
    """User that runs PostgreSQL if the agent runs as root."""
    superuser_password_file: Path
    """File with the password of role postgres."""
    replication_password_file: Path
    """File with the password of role holdfast_replication."""
    parameters: dict[str, str] = Field({})
    """Additional postgresql.conf parameters."""
    hba: tuple[str, ...] = (
        "local all all scram-sha-256",
        "host all all 127.0.0.1/32 scram-sha-256",
        "host all all ::1/128 scram-sha-256",
    )
    """pg_hba.conf lines for applications. Lines for Holdfast's roles are added."""
    require_tls: bool = True
    """With `[tls]`, reject every unencrypted TCP connection. If false, the HBA rules decide for applications."""
    memory_bytes: int | None = Field(None, ge=2**24)
    """Memory for which the server is sized, if it shares its host. Default: that of the host or the control group."""
    wal_volume_bytes: int | None = Field(None, ge=2**24)
    """Volume size for which the WAL limits are chosen, if it is less than the file system reports."""
    wal_segment_mib: int = Field(4, ge=1, le=1024)
    """WAL segment size of a new cluster; a power of two. A promotion has to write one segment."""
    initdb_options: InitdbOptions = ()
    """Options of initdb for the locale, encoding and checksums of a new cluster, such as `--locale=en_US.UTF-8`.
    Default: the locale of the agent's environment, UTF8, and checksums."""
    salvage: bool = True
    """Extract the rows of lost transactions from a copy of the data directory before a rewind. The transactions are
    always listed."""
    salvage_dir: Path | None = None
    """Directory for that temporary copy. Default: next to the data directory, where it can share the tables' files or
    blocks."""

    _validate_host = field_validator("host")(_require_reachable)

    @field_validator("wal_segment_mib")
    @classmethod
    def _validate_power_of_two(cls, value: int) -> int:
        if value & (value - 1):
            raise ValueError(f"{value} is not a power of two: use 1, 2, 4, 8, 16 and so on up to 1024")
        return value


class ApiSettings(ListeningSection):
    """``[api]``: the HTTP API for peers, operators and load balancers."""

    port: Port = Field(ge=1, le=65535)
    """HTTP port."""
    token_file: Path
    """File with the cluster's shared token, which authorizes operator requests and access to client data. Every line
    is accepted, and the first is sent. Changes apply without a restart."""
    read_token_file: Path | None = None
    """File with a read-only token for applications, proxies and commands that change nothing."""
    auth_token_file: Path | None = None
    """File with the token with which proxies read the SCRAM secrets of roles. Do not give it to applications."""
    sidecar_file: Path | None = None
    """File with the token and the roles of each sidecar proxy, which `holdfast init` writes. Changes apply without a
    restart. With `dcs.enable_auth`, the primary's agent keeps an etcd user for each token."""

    _validate_host = field_validator("host")(_require_reachable)

    @property
    def scheme(self) -> str:
        return "http" if self.tls is None else "https"

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}"


def _require_ip_address(text: str) -> str:
    return _require_reachable(str(ip_address(text)))


class NodeIdentity(Section):
    """``[node]``: identity of this node."""

    name: NodeName
    """Unique node name: a lower-case host name of at most 48 characters, such as `pg-prod-01` or `db1.example.com`."""
    zone: ZoneName = ""
    """Availability zone of the node. The agent copies it to the policy's `NODE.zone` whenever that is not set."""
    state_dir: Path
    """Directory of the agent's persistent state. It must survive a reboot."""
    ip_address: Annotated[str, AfterValidator(_require_ip_address)] | None = None
    """Current address of `postgres.host` and `api.host`, such as that of a pod. The agents, standbys and proxies of
    this region then connect to it without DNS, and still verify the names."""


class ClusterSettings(Section):
    """``[cluster]``: name and members of the cluster."""

    name: ClusterName = "main"
    """Cluster name, used as the key prefix in etcd."""
    nodes: tuple[NodeName, ...] = ()
    """Names of all PostgreSQL nodes; required to create the cluster."""
    witnesses: tuple[NodeName, ...] = ()
    """Names of voters without PostgreSQL (`holdfast run witness`); read when the cluster is created."""
    proxy_hosts: tuple[str, ...] = ()
    """Hosts that should run a proxy, as names of nodes or as addresses. A proxy that starts adds its host."""

    @field_validator("nodes")
    @classmethod
    def _validate_unique(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        duplicates = sorted({name for name in value if value.count(name) > 1})
        if duplicates:
            raise ValueError(f"{', '.join(duplicates)} is listed twice: list every node once")
        return value

    def to_topology(self) -> ClusterTopology:
        return ClusterTopology(self.name, self.nodes, self.witnesses, is_complete=bool(self.nodes))


class FencingSettings(Section):
    """``[fencing]``: additional fencing of a failed primary."""

    command: tuple[str, ...] = Field((), repr=False)
    """Command that fences a failed primary, for example by powering it off. The voter that starts the failover runs it.
    The new primary repeats it until it succeeds or the node responds, so it must be idempotent."""
    command_timeout_s: float = Field(30.0, gt=0, le=3600)
    """Time after which the command and its children are killed."""
    watchdog_device: Path | None = None
    """Kernel watchdog (/dev/watchdog) that resets the host if the primary's agent hangs."""
    watchdog_timeout_s: int = Field(15, ge=5, le=600)
    """Time without an HA loop iteration after which the watchdog resets the host."""


class IsolationSettings(Section):
    """``[isolation]``: access restrictions for a former primary until it has rejoined."""

    enabled: bool = True
    """Replace `postgres.hba` on a former primary, so that only replication, the agent and the investigator can
    connect."""
    investigator_role: str = Field("postgres", pattern=ROLE_PATTERN)
    """Role that may connect to an isolated node, over the Unix socket or from `investigator_addresses`."""
    investigator_addresses: tuple[str, ...] = ()
    """Addresses and networks from which the investigator may connect."""
    nftables: bool = False
    """Also block PostgreSQL's port with nftables once the node has left the quorum. Requires `nft`, and
    holdfast-helper.service or CAP_NET_ADMIN."""
    command: tuple[str, ...] = Field((), repr=False)
    """Command that isolates a failed node externally (a security group) and lifts the isolation. The primary's agent
    runs it."""
    command_timeout_s: float = Field(30.0, gt=0, le=3600)
    """Time after which the command and its children are killed."""

    @field_validator("investigator_addresses")
    @classmethod
    def _validate_networks(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        return _normalize_networks(value)


class WebhookSettings(Section):
    """Receiver of role change notifications."""

    url: SecretUrl
    """URL that receives a POST request with a JSON body."""
    secret_file: Path | None = None
    """File with the secret for the X-Holdfast-Signature header (HMAC-SHA256 of the body)."""


class HookSettings(Section):
    """``[hooks]``: notifications of this node's role changes."""

    on_role_change: tuple[str, ...] = Field((), repr=False)
    """Command to run when the node's role changes, and for the first role after the agent starts."""
    webhooks: tuple[WebhookSettings, ...] = ()
    """Receivers of a JSON POST request. The secret signs the body in X-Holdfast-Signature."""
    timeout_s: float = Field(10.0, gt=0, le=600)
    """Timeout of the command and of each request."""
    max_attempts: int = Field(5, ge=1, le=100)
    """Number of attempts to obtain a 2xx response, and of runs of a command that times out."""
    retry_delay_s: float = Field(1.0, gt=0, le=600)
    """Delay after the first failed request; doubled each time."""

    @model_validator(mode="before")
    @classmethod
    def _ignore_removed_settings(cls, values: object) -> object:
        return drop_removed_settings("hooks", values)


@add_sections
class NodeSettings(ProcessSettings, Extensible):
    """Configuration of ``holdfast run agent``."""

    cluster: ClusterSettings = ClusterSettings()
    node: NodeIdentity
    postgres: PostgresSettings
    api: ApiSettings
    dcs: DcsSettings
    tls: TlsSettings | None = None
    fencing: FencingSettings = FencingSettings()
    isolation: IsolationSettings = IsolationSettings()
    hooks: HookSettings = HookSettings()
    thresholds: Thresholds = Thresholds()
    timeouts: Timeouts = Timeouts()


class WitnessIdentity(Section):
    """``[witness]``: identity of this witness."""

    name: NodeName
    """Name of the witness; one of `cluster.witnesses`."""
    zone: ZoneName = ""
    """Availability zone of the witness, used like `node.zone`."""
    replication_password_file: Path
    """File with the password of role holdfast_replication, used to probe the primary."""


class WitnessSettings(ProcessSettings):
    """Configuration of ``holdfast run witness``."""

    cluster: ClusterSettings = ClusterSettings()
    witness: WitnessIdentity
    api: ApiSettings
    dcs: DcsSettings
    tls: TlsSettings | None = None
    fencing: FencingSettings = FencingSettings()
    thresholds: Thresholds = Thresholds()
    timeouts: Timeouts = Timeouts()


class CertificateSettings(Section):
    """TLS certificate and its key."""

    cert_file: Path
    """Certificate, followed by its intermediate certificates."""
    key_file: Path
    """Private key of the certificate."""


def _require_ipv4_or_name(text: str) -> str:
    return text if DNS_NAME.fullmatch(text) else str(IPv4Address(text))


class ListenerSettings(ListeningSection):
    """``[proxy]``: ports, authentication, connection pooling and TLS."""

    write_port: Port = Field(ge=1, le=65535)
    """Read-write port, routed to the primary."""
    read_port: Port = Field(ge=1, le=65535)
    """Read-only port, routed to a standby or, if none is available, to the primary."""
    api_port: Port | None = Field(None, ge=1, le=65535)
    """HTTP port for /health, /metrics and /v1/status. `holdfast status` needs it to check the proxy."""
    virtual_address: Annotated[str, AfterValidator(_require_ipv4_or_name)] | None = None
    """IPv4 address that moves between the proxies' hosts. The proxy also listens on it, whichever host holds it.
    Alternatively, the DNS name of a load balancer with the same ports, such as a Kubernetes Service, for proxies that
    share a certificate and have no lasting addresses."""
    sidecar: str | None = Field(None, pattern=r"^[a-z][a-z0-9.-]*$")
    """The name in `api.sidecar_file` of a proxy that serves only the application beside it. The cluster does not expect
    it to run. Without `listen_addresses`, it accepts clients only on 127.0.0.1."""
    workers: int = Field(1, ge=1, le=32)
    """Number of processes that serve clients, each on up to one CPU core. They share the ports and the limits."""
    agent_token_file: Path | None = None
    """File with the agents' `api.read_token_file` token; needed for replication connections, commit verification and
    `commit_tracking`."""
    max_held_clients: int = Field(10_000, ge=0)
    """Maximum number of clients held while no primary is available."""
    max_client_conn: int = Field(10_000, ge=1)
    """Maximum number of authenticated client connections."""
    proxy_protocol_networks: tuple[str, ...] = ()
    """Addresses and networks of load balancers, whose connections must begin with a PROXY protocol header."""
    auth_type: Literal["scram-sha-256", "trust"] = "scram-sha-256"
    """Client authentication method."""
    auth_token_file: Path | None = None
    """File with the agents' `api.auth_token_file` token. The proxy then looks roles up in PostgreSQL and applies its
    HBA rules."""
    users_file: Path | None = None
    """File with lines of `user password-or-SCRAM-secret`; also used to log in to the servers. With `auth_token_file`,
    it applies only to the admin console."""
    auth_user: str | None = None
    """User that runs `auth_query` for users not in `users_file`. Its own password must be in that file."""
    auth_query: str = (
        "select rolname, rolpassword, extract(epoch from rolvaliduntil) from pg_catalog.pg_authid "
        "where rolname = $1 and rolcanlogin"
    )
    """Query that returns a user's name, password or SCRAM secret and, optionally, its expiry in Unix seconds. No row
    denies the login."""
    auth_dbname: str = "postgres"
    """Database in which `auth_query` runs."""
    auth_cache_ttl_s: float = Field(3600, ge=0)
    """Maximum age of a cached lookup result that is used while no server is available."""
    pool_mode: PoolMode = "session"
    """Period for which a client keeps a server connection."""
    pool_mode_overrides: dict[str, PoolMode] = Field({})
    """`pool_mode` by `user`, `@database` or `user@database`; the most specific applies."""
    default_pool_size: int = Field(20, ge=1)
    """Pooled server connections for each user, database, traffic class and port."""
    server_idle_timeout_s: float = Field(600, gt=0)
    """Idle time after which a pooled server connection is closed."""
    server_lifetime_s: float = Field(3600, gt=0)
    """Age at which a pooled server connection is closed."""
    shutdown_timeout_s: float = Field(20, ge=0, le=600)
    """Time that open transactions have to finish after SIGTERM."""
    upgrade_config_file: Path | None = None
    """Proxy configuration file of the target cluster of a major upgrade, to which this proxy moves its clients at the
    cutover. The setting and the file are read when an upgrade needs them, without a reload."""
    admin_users: tuple[str, ...] = ()
    """Users who can run SHOW and RELOAD in the admin console (database `pgbouncer`)."""
    stats_users: tuple[str, ...] = ()
    """Users with read-only access to the admin console."""
    slow_query_ms: int = Field(1000, ge=0)
    """Statements for which a client waits this long are logged, without their literals. 0 disables the log."""
    otlp_endpoint: SecretUrl | None = None
    """URL of an OpenTelemetry collector (OTLP over HTTP), which enables tracing. Default: the variable
    `OTEL_EXPORTER_OTLP_ENDPOINT`."""
    max_traced_statements_per_s: int = Field(100, ge=0)
    """Maximum number of statements per second for which spans are exported."""
    tls_cert_file: Path | None = None
    """Server certificate presented to clients. Default: `tls.cert_file`."""
    tls_key_file: Path | None = None
    """Private key of that certificate."""
    tls_sni_certificates: dict[str, CertificateSettings] = Field({})
    """Certificates by SNI name (`host.example` or `*.example`)."""
    tls_mode: ClientTlsMode = "allow"
    """TLS for clients. `allow` offers it if there is a certificate; `verify-ca` also requires a client certificate
    signed by `tls_ca_file`. With `[tls]`, the default is `require`."""
    tls_ca_file: Path | None = None
    """CA certificate for verifying clients. Default: `tls.ca_file`."""
    server_tls_mode: ServerTlsMode = "disable"
    """TLS for TCP connections to servers, like libpq's `sslmode`. With `[tls]`, the default is `verify-full`."""
    server_tls_ca_file: Path | None = None
    """CA certificate for verifying servers. Default: `tls.ca_file`."""
    server_tls_cert_file: Path | None = None
    """Certificate from a CA in the servers' `ssl_ca_file`, which the proxy presents on behalf of clients that have
    presented their own. It enables the HBA method `cert` and the option `clientcert`."""
    server_tls_key_file: Path | None = None
    """Private key of that certificate. Default: the certificate's file."""

    @model_validator(mode="before")
    @classmethod
    def _ignore_removed_settings(cls, values: object) -> object:
        return drop_removed_settings("proxy", values)

    @field_validator("proxy_protocol_networks")
    @classmethod
    def _validate_networks(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        return _normalize_networks(value)

    @field_validator("pool_mode_overrides")
    @classmethod
    def _validate_override_keys(cls, value: dict[str, PoolMode]) -> dict[str, PoolMode]:
        for name in value:
            if not name.strip("@"):
                raise ValueError(f"{name!r} names no user or database: use `user`, `@database` or `user@database`")
        return value

    def _get_defaults(self, tls: TlsSettings) -> dict[str, Any]:
        has_certificate = self.model_fields_set & {"tls_cert_file", "tls_key_file"}
        certificate = {} if has_certificate else {"tls_cert_file": tls.cert_file, "tls_key_file": tls.key_file}
        verification = {"tls_ca_file": tls.ca_file, "server_tls_ca_file": tls.ca_file}
        return {"tls_mode": "require", "server_tls_mode": "verify-full", **certificate, **verification}

    @model_validator(mode="after")
    def _validate_authentication(self) -> ListenerSettings:
        if self.auth_token_file is None and self.users_file is None:
            raise ValueError("no client could log in: set proxy.auth_token_file or proxy.users_file")
        if self.auth_token_file is not None and (self.auth_user is not None or self.auth_type == "trust"):
            raise ValueError('auth_user and auth_type = "trust" need proxy.users_file instead of proxy.auth_token_file')
        if self.server_tls_cert_file is not None and self.auth_token_file is None:
            raise ValueError("server_tls_cert_file applies only to HBA rules: set proxy.auth_token_file")
        if self.server_tls_cert_file is not None and self.tls_mode == "verify-ca":
            raise ValueError('with server_tls_cert_file, the HBA rules demand certificates: use tls_mode = "require"')
        return self

    @model_validator(mode="after")
    def _validate_workers(self) -> ListenerSettings:
        if self.default_pool_size < self.workers:
            raise ValueError(
                f"{self.workers} workers cannot share a pool of {self.default_pool_size}: "
                "raise proxy.default_pool_size or lower proxy.workers"
            )
        return self

    @property
    def virtual_ip_address(self) -> str | None:
        """`virtual_address`, unless it names a load balancer."""
        return None if DNS_NAME.fullmatch(self.virtual_address or "") else self.virtual_address

    @property
    def looks_up_users(self) -> bool:
        """True if credentials come from the servers, through the agents or `auth_query`."""
        return self.auth_token_file is not None or self.auth_user is not None

    def get_pool_mode(self, user: str, database: str) -> PoolMode:
        """Return the pool mode of a user and database; the most specific override applies."""
        for name in (f"{user}@{database}", user, f"@{database}"):
            if name in self.pool_mode_overrides:
                return self.pool_mode_overrides[name]
        return self.pool_mode


class ProxySettings(ProcessSettings):
    """Configuration of ``holdfast run proxy``."""

    cluster: ClusterSettings = ClusterSettings()
    proxy: ListenerSettings
    dcs: DcsSettings
    tls: TlsSettings | None = None
    timeouts: Timeouts = Timeouts()


class ClientApiSettings(SecuredSection):
    """``[api]``: access to the agents."""

    token_file: Path
    """File with a copy of the cluster's token or of the read-only token. A relative path starts at the directory of the
    configuration file."""
    urls: tuple[str, ...] = ()
    """URLs of agents, which are asked for the cluster's addresses if etcd is unavailable or has lost its data."""

    @field_validator("urls")
    @classmethod
    def _validate_urls(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        return _normalize_urls(value, "http://host:8008")

    def _get_defaults(self, tls: TlsSettings) -> dict[str, Any]:
        _require_https("api.urls", self.urls)
        return {}


class ClientSettings(ProcessSettings):
    """Configuration of the commands that act on a cluster, such as ``holdfast status``."""

    cluster: ClusterSettings = ClusterSettings()
    api: ClientApiSettings
    dcs: DcsSettings
    tls: TlsSettings | None = None


FILE_MODELS: tuple[type[Section], ...] = (
    NodeSettings,
    WitnessSettings,
    ProxySettings,
    ClientSettings,
    *(model for own in list_feature_settings() for model in own.files),
)


def parse_settings[SettingsT: BaseModel](
    text: str, model: type[SettingsT], origin: str, environment: Mapping[str, str] | None = None
) -> SettingsT:
    """Parse TOML; raise `ConfigurationError` that names ``origin`` and every invalid setting.

    Variables in ``environment`` override the text. Omit it for a file that describes another cluster.
    """
    try:
        document = tomllib.loads(text)
        variables = apply_overrides(document, model, environment or {}, FILE_MODELS)
        settings = model.model_validate(document)
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"{origin}: not valid TOML: {error}") from error
    except ValidationError as error:
        problems = "; ".join(_format_error(model, e) + _name_variables(variables, e) for e in error.errors())
        raise ConfigurationError(f"{origin}: {problems}") from error
    return settings


def parse_voter_settings(
    text: str, path: Path, environment: Mapping[str, str] | None = None
) -> NodeSettings | WitnessSettings | None:
    """Parse the file of an agent or a witness; return None for a client's file. Raises `ConfigurationError`."""
    sections: set[str] = set()
    with contextlib.suppress(tomllib.TOMLDecodeError):  # reported when it is parsed as a client's file
        sections = set(tomllib.loads(text))
    if "proxy" in sections:
        raise ConfigurationError(f"{path} configures a proxy, which lacks the cluster's token: use an agent's file")
    if sections & {"node", "postgres"}:
        return parse_settings(text, NodeSettings, str(path), environment)
    return parse_settings(text, WitnessSettings, str(path), environment) if "witness" in sections else None


def parse_client_settings(text: str, path: Path, environment: Mapping[str, str] | None = None) -> ClientSettings:
    """Parse the file at ``path``, which may also be that of an agent or a witness. Raises `ConfigurationError`."""
    if (voter := parse_voter_settings(text, path, environment)) is None:
        client = parse_settings(text, ClientSettings, str(path), environment)
        api = ClientApiSettings(token_file=path.parent / client.api.token_file, urls=client.api.urls)
        tls = client.tls and TlsSettings(**{name: path.parent / file for name, file in client.tls})
        files = {
            name: path.parent / v for name, v in client.dcs.model_dump(exclude_unset=True).items() if "_file" in name
        }
        return ClientSettings(**{**dict(client), "api": api, "tls": tls, "dcs": client.dcs.model_copy(update=files)})
    return build_client_settings(voter)


def build_client_settings(voter: NodeSettings | WitnessSettings) -> ClientSettings:
    """Return the settings of a client that uses the credentials of an agent or a witness."""
    api = ClientApiSettings(token_file=voter.api.token_file, urls=(voter.api.url,))
    return ClientSettings(cluster=voter.cluster, api=api, dcs=voter.dcs, tls=voter.tls)


def _name_variables(variables: Mapping[SettingPath, str], error: ErrorDetails) -> str:
    location = error["loc"]
    names = [name for path, name in variables.items() if path[: len(location)] == location[: len(path)]]
    return f" (with {', '.join(names)} from the environment)" if names else ""


def _format_error(model: type[BaseModel], error: ErrorDetails) -> str:
    name = ".".join(map(str, error["loc"]))
    value = error.get("input")
    if error["type"] == "extra_forbidden":
        return f"unknown setting {name}: {suggest_setting(model, error['loc'])}"
    if not name:  # a conflict between sections
        return format_validation_error(error["type"], error["msg"], error.get("ctx"))
    if error["type"] == "missing":
        return f"setting {name} is missing"
    hidden = "password" in name or "SECRET-KEY" in str(value) or isinstance(value, dict)
    hidden |= _MAY_HOLD_SECRET.search(name) is not None or "://" in str(value)
    value_text = "" if hidden else f", not {value!r}"
    return f"setting {name}: {format_validation_error(error['type'], error['msg'], error.get('ctx'))}{value_text}"
