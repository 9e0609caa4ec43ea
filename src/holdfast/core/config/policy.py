"""The cluster policy: run-time settings that are stored in the DCS."""

import re
from enum import StrEnum
from typing import Annotated, Any

from pydantic import Field, ValidationError, ValidationInfo, field_validator, model_validator
from pydantic_core import from_json

from holdfast.core.config import traffic_classes, validation
from holdfast.core.config.extension import Extensible, add_fields
from holdfast.core.config.removed_settings import drop_removed_settings
from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.compatibility import AddedIn, omit_unused_fields
from holdfast.core.model.drain import MAX_DRAIN_TIMEOUT_S
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.json_record import check_format, describe_invalid_record
from holdfast.core.model.quarantine import FINGERPRINT_DIGITS

POLICY_FORMAT = 2
DEFAULT_MAX_FAILOVER_LAG_BYTES = 1024 * 1024
MAX_OBJECTIVE_WINDOW_DAYS = 90
LATENCY_OBJECTIVES_MS = (1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 30_000)
"""The bounds of the proxy's latency histogram that are whole milliseconds."""

MAX_BACKUP_RETENTION_DAYS = 36_500

_RELATION = re.compile(r"[^*]+\.[^*]+\.(?:[^*]+\*?|\*)")
_NO_REPLAY = ("none",)
"""The stored form of `off`. No role can have this name."""


class Durability(StrEnum):
    """Replication that a commit needs before it is acknowledged."""

    STRICT = "strict"
    """Synchronous replication. Commits block without enough standbys."""
    DEGRADING = "degrading"
    """Synchronous replication that becomes asynchronous when no standby is available."""
    ASYNCHRONOUS = "asynchronous"
    """A failover may lose up to ``max_failover_lag_bytes`` of WAL."""


class PromotionMode(StrEnum):
    """Trigger of a failover."""

    AUTOMATIC = "automatic"
    APPROVED = "approved"
    """The voters wait for ``holdfast failover approve``. A switchover needs no approval."""


class QuarantineMode(StrEnum):
    """Treatment of queries that may have crashed a primary."""

    PROBATION = "probation"
    """Each proxy admits one at a time, and gradually more while they succeed."""
    REFUSED = "refused"
    """Rejected until `quarantine_duration_s` has passed, or the operator releases them."""
    OFF = "off"


class ThrottlingMode(StrEnum):
    """The proxies' reaction to a saturated server."""

    ON = "on"
    OBSERVE = "observe"
    OFF = "off"


class ReadRoute(StrEnum):
    """Destination of reads on the read-write port."""

    PRIMARY = "primary"
    AUTO = "auto"
    """Read-only statements go to a standby that has replayed the session's writes."""


class NodeTags(validation.DynamicSettings):
    """Per-node policy."""

    promotable: bool = True
    """Allow the node to be promoted and to be a synchronous standby."""
    priority: int = Field(0, ge=0, le=100)
    """Among candidates with the same end of WAL, the highest priority is promoted."""
    readable: bool = True
    """Allow proxies to send reads to the node."""
    zone: str = Field("", pattern=validation.ZONE_PATTERN)
    """Availability zone; by default the agent's `node.zone`. With several zones, only standbys outside the primary's
    zone are synchronous. Among equal candidates, one in the failed primary's zone is preferred."""


_DEFAULT_TAGS = NodeTags()


@add_fields(lambda feature: feature.policy)
class Policy(validation.DynamicSettings, Extensible):
    """The policy of a cluster, changed at run time with ``holdfast config policy set``."""

    durability: Durability = Durability.STRICT
    """`strict`: commits wait for synchronous standbys. `degrading`: the same, but asynchronous while no standby is
    available. `asynchronous`: commits never wait."""
    synchronous_node_count: int | None = Field(None, ge=1, le=15)
    """Number of standbys that must confirm each commit. Default: half of them, rounded up."""
    max_failover_lag_bytes: int = Field(DEFAULT_MAX_FAILOVER_LAG_BYTES, ge=0, le=1 << 50)
    """WAL that a failover may lose under asynchronous replication. A standby that lags more is not promoted."""
    promotion: PromotionMode = PromotionMode.AUTOMATIC
    """Start a failover automatically, or only after `holdfast failover approve`."""
    paused: bool = False
    """Maintenance mode: agents do not start, stop, promote or rejoin servers."""
    drain_timeout_s: int = Field(8, ge=1, le=MAX_DRAIN_TIMEOUT_S)
    """Longest time for which a switchover, a restart or a cutover holds new transactions while the open ones finish."""
    nodes: dict[NodeName, NodeTags] = Field({})
    """Per-node policy, by node name."""
    first_response_disabled: tuple[IncidentKind, ...] = ()
    """Incidents that get no automatic action: a list of `primary-outage` (a failover then needs approval),
    `high-latency`, `rising-lag`, `disk-exhaustion` and `memory-and-connections`."""
    admission: bool = True
    """Enable admission control in the proxies: throttling, concurrency limits, quotas, shedding and the ramp."""
    max_concurrent_statements: int | None = Field(None, ge=1, le=100_000)
    """Limit on concurrent statements for each port of each proxy."""
    throttling: ThrottlingMode = ThrottlingMode.ON
    """Limit expensive queries and classes of lower weight while a server is saturated. `observe` only reports what
    would be limited."""
    ramp_start_percent: int = Field(10, ge=1, le=100)
    """Percentage of the baseline concurrency admitted right after a promotion. 100 disables the ramp."""
    ramp_window_s: int = Field(60, ge=1, le=3600)
    """Time in which the ramp reaches 100 %, unless the new primary regains its usual latency earlier."""
    ramp_min_duration_s: int = Field(0, ge=0, le=86_400)
    """Shortest time in which the ramp reaches 100 % after a failover, however healthy the new primary is."""
    shed_min_duration_s: int = Field(0, ge=0, le=86_400)
    """Time after a failover for which the read-write port rejects the work of `shed_classes`."""
    shed_classes: tuple[traffic_classes.ClassName, ...] = Field(("background",), max_length=64)
    """Traffic classes whose work is not essential."""
    breaker_failure_threshold: int = Field(5, ge=0, le=1000)
    """Consecutive failed connections that open a server's circuit breaker. 0 disables it."""
    breaker_open_ms: int = Field(200, ge=10, le=60_000)
    """Delay before an open breaker probes the server; doubled after each failure, up to eight times this value."""
    quarantine: QuarantineMode = QuarantineMode.PROBATION
    """Treatment of a query that crashed a server: run one at a time if safe (`probation`), reject, or ignore."""
    quarantine_duration_s: int = Field(3600, ge=1, le=2_592_000)
    """Time after which automatic quarantine expires."""
    stale_cache_mib: int = Field(0, ge=0, le=65_536)
    """Memory for each proxy port to cache results of reads that accept stale results. 0 disables the cache."""
    max_staleness_s_by_query: dict[str, Annotated[int, Field(ge=1, le=31_536_000)]] = Field({}, max_length=1000)
    """Accepted age of a cached result by query fingerprint. The query can specify a lower one."""
    commit_tracking: bool = True
    """Add a token to the COMMIT of a block and to an autocommit write, so that the proxy can report the outcome of an
    interrupted commit. It needs `proxy.agent_token_file`."""
    transaction_replay: tuple[str, ...] = Field((), max_length=1000)
    """Sessions whose interrupted transactions the proxy replays even if the catalog does not show that to be safe: a
    list of `ROLE`, `ROLE@DATABASE`, `@DATABASE` or `*`. Their transactions must have no effects outside the database.
    `off`, which is stored as `none`, disables replay for all sessions."""
    disposable_unlogged_tables: Annotated[tuple[str, ...], AddedIn("0.4.0")] = Field((), max_length=1000)
    """Unlogged tables and sequences whose contents a switchover may lose: a list of `DATABASE.SCHEMA.NAME`, where
    `NAME` can end with `*`."""
    restore_listen: tuple[str, ...] = Field((), max_length=1000)
    """Sessions whose `LISTEN` registrations the proxy restores after the loss of their server: a list of `ROLE`,
    `ROLE@DATABASE`, `@DATABASE` or `*`. Notifications that are sent in between are lost."""
    survivable_errors: tuple[str, ...] = Field((), max_length=1000)
    """Sessions that stay connected when the proxy reports lost work or rejects a statement: a list of `ROLE`,
    `ROLE@DATABASE`, `@DATABASE` or `*`. Their clients must check the result of every statement. A session's
    `holdfast.survivable_errors` takes precedence."""
    objective_availability_percent: float = Field(99.9, ge=0, lt=100)
    """Percentage of requests that must not fail through the fault of the service. The rest is the error budget."""
    objective_latency_ms: int = 500
    """Time within which a request counts as fast: 1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10000 or 30000."""
    objective_latency_percent: float = Field(99.0, ge=0, lt=100)
    """Percentage of requests that must take at most `objective_latency_ms`."""
    objective_window_days: int = Field(30, ge=1, le=MAX_OBJECTIVE_WINDOW_DAYS)
    """Rolling window of the availability and latency objectives."""
    objective_excluded_classes: tuple[traffic_classes.ClassName, ...] = Field(("background",), max_length=64)
    """Traffic classes whose requests count toward neither objective. `[]` includes all."""
    backup_retention_days: int = Field(14, ge=0, le=MAX_BACKUP_RETENTION_DAYS)
    """Period for which every point in time remains recoverable, and for which logical backups are kept."""
    route: ReadRoute = ReadRoute.PRIMARY
    """Destination of reads on the read-write port. `auto` sends read-only statements and transactions to standbys."""
    route_overrides: dict[str, ReadRoute] = Field({}, max_length=1000)
    """`route` of new sessions by `user`, `@database` or `user@database`; the most specific applies."""
    max_read_lag_ms: int = Field(10_000, ge=10, le=600_000)
    """Replay lag above which a standby receives no reads."""
    standby_readmit_delay_ms: int = Field(2000, ge=0, le=600_000)
    """Time for which the lag must stay below half of `max_read_lag_ms` before reads resume."""
    read_wait_timeout_ms: int = Field(500, ge=0, le=60_000)
    """Time that a read waits for a standby to reach `holdfast.wait_for` before it goes to the primary."""
    allow_client_class: bool = True
    """Let clients choose their class with `/* holdfast: class=background */` or `options='-c
    holdfast.class=background'`."""
    classes: dict[traffic_classes.ClassName, traffic_classes.TrafficClass] = Field({}, max_length=32)
    """Traffic classes, by name."""
    format: int = POLICY_FORMAT
    """Version of the stored format."""

    def get_tags(self, node: str) -> NodeTags:
        return self.nodes.get(node, _DEFAULT_TAGS)

    def is_promotable(self, node: str) -> bool:
        return self.get_tags(node).promotable

    def get_zone(self, node: str) -> str:
        """Return the zone of a node or witness, or an empty string."""
        return self.get_tags(node).zone

    def is_readable(self, node: str) -> bool:
        return self.get_tags(node).readable

    def responds_to(self, incident: IncidentKind) -> bool:
        """Return whether the automatic actions for an incident are allowed."""
        return incident not in self.first_response_disabled

    @property
    def needs_approval(self) -> bool:
        """True if a failover waits for ``holdfast failover approve``."""
        return self.promotion is PromotionMode.APPROVED or not self.responds_to(IncidentKind.PRIMARY_OUTAGE)

    @property
    def quarantines_queries(self) -> bool:
        return self.quarantine is not QuarantineMode.OFF and self.responds_to(IncidentKind.MEMORY_AND_CONNECTIONS)

    def get_route(self, user: str, database: str) -> ReadRoute:
        """Return a session's default read route."""
        return self.find_route_override(user, database) or self.route

    def find_route_override(self, user: str, database: str) -> ReadRoute | None:
        """Return the most specific entry of `route_overrides` that covers a session."""
        for name in (f"{user}@{database}", user, f"@{database}"):
            if name in self.route_overrides:
                return self.route_overrides[name]
        return None

    @property
    def is_replay_enabled(self) -> bool:
        return self.commit_tracking and self.transaction_replay != _NO_REPLAY

    def declares_replay_safe(self, user: str, database: str) -> bool:
        """Return whether `transaction_replay` covers the sessions of a login role in a database."""
        return _covers_login(self.transaction_replay, user, database)

    def is_disposable(self, name: str) -> bool:
        """Return whether `disposable_unlogged_tables` covers the relation ``database.schema.name``."""
        entries = self.disposable_unlogged_tables
        return name in entries or name.startswith(tuple(entry[:-1] for entry in entries if entry.endswith("*")))

    def restores_listen(self, user: str, database: str) -> bool:
        """Return whether `restore_listen` covers the sessions of a login role in a database."""
        return _covers_login(self.restore_listen, user, database)

    def allows_survivable_errors(self, user: str, database: str) -> bool:
        """Return whether `survivable_errors` covers the sessions of a login role in a database."""
        return _covers_login(self.survivable_errors, user, database)

    def get_traffic_classes(self) -> dict[str, traffic_classes.TrafficClass]:
        """Return the built-in and the configured classes by name."""
        return {**traffic_classes.BUILT_IN_CLASSES, **self.classes}

    def flatten(self) -> dict[str, Any]:
        """Return the JSON value of every setting under its name in ``holdfast config policy set``."""
        values = self.model_dump(mode="json", exclude={"nodes", "classes", "format"})
        sections: dict[str, validation.DynamicSettings] = {
            **self.nodes,
            **{f"classes.{n}": c for n, c in self.get_traffic_classes().items()},
        }
        for prefix, section in sections.items():
            values |= {f"{prefix}.{name}": value for name, value in section.model_dump(mode="json").items()}
        return values

    def get_non_default_values(self) -> dict[str, Any]:
        """Return the items of `flatten` that differ from the defaults."""
        classes = {name: traffic_classes.get_class_defaults(name) for name in self.classes}
        defaults = Policy(nodes=dict.fromkeys(self.nodes, NodeTags()), classes=classes).flatten()
        return {name: value for name, value in self.flatten().items() if value != defaults[name]}

    @property
    def has_session_limits(self) -> bool:
        return any(traffic_class.has_session_limits for traffic_class in self.classes.values())

    @property
    def has_resource_limits(self) -> bool:
        return any(traffic_class.has_resource_limits for traffic_class in self.classes.values())

    @property
    def allows_async_commit(self) -> bool:
        """True if commits may be acknowledged without a synchronous standby."""
        return self.durability is not Durability.STRICT

    def to_json(self) -> bytes:
        return omit_unused_fields(self, self.model_dump_json().encode())

    @classmethod
    def from_json(cls, raw: bytes) -> Policy:
        """Parse the stored value; raise `StoredStateError` if it is malformed or has another format."""
        hint = (
            "note its values (`etcdctl get /holdfast/CLUSTER/policy`), delete that key, and set them again with "
            f"`holdfast config policy set` under the names in {validation.SETTINGS_PAGE}"
        )
        check_format(raw, "policy", POLICY_FORMAT, hint)
        try:
            return cls.model_validate(from_json(raw))
        except ValidationError as error:
            raise StoredStateError(f"the policy cannot be read: {describe_invalid_record(error)}") from error
        except ValueError as error:
            raise StoredStateError(f"the policy cannot be read: invalid JSON: {error}") from error

    @model_validator(mode="before")
    @classmethod
    def _ignore_removed_settings(cls, values: object) -> object:
        return drop_removed_settings("policy", values)

    @field_validator("max_staleness_s_by_query")
    @classmethod
    def _validate_fingerprints(cls, max_staleness_s_by_query: dict[str, int]) -> dict[str, int]:
        for name in max_staleness_s_by_query:
            if not (len(name) == FINGERPRINT_DIGITS and set(name) <= set("0123456789abcdef")):
                raise ValueError(
                    f"{name!r} is not a fingerprint: compute one with "
                    "`holdfast traffic quarantine fingerprint 'SELECT …'`"
                )
        return max_staleness_s_by_query

    @field_validator("transaction_replay", "restore_listen", "survivable_errors", mode="before")
    @classmethod
    def _parse_login_entries(cls, value: object, info: ValidationInfo) -> tuple[str, ...]:
        entries = [entry.strip() for entry in value.split(",")] if isinstance(value, str) else value
        if info.field_name == "transaction_replay" and entries in (False, ["off"], ("off",)):
            entries = _NO_REPLAY
        if not isinstance(entries, list | tuple) or not all(map(_is_login_entry, entries)):
            raise ValueError("should be a list of ROLE, ROLE@DATABASE, @DATABASE or *, such as app,@shop")
        if entries and info.field_name == "transaction_replay" and info.data.get("commit_tracking") is False:
            raise ValueError("should be empty while commit_tracking is false")
        return tuple(entries)

    @field_validator("disposable_unlogged_tables", mode="before")
    @classmethod
    def _parse_relations(cls, value: object) -> tuple[str, ...]:
        entries = [entry.strip() for entry in value.split(",") if entry] if isinstance(value, str) else value
        if not isinstance(entries, list | tuple) or not all(_RELATION.fullmatch(str(entry)) for entry in entries):
            raise ValueError("should be a list of DATABASE.SCHEMA.NAME, such as app.public.cache,app.public.tmp_*")
        return tuple(entries)

    @field_validator("first_response_disabled", mode="before")
    @classmethod
    def _parse_incidents(cls, value: object) -> tuple[IncidentKind, ...]:
        names = [name.strip() for name in value.split(",")] if isinstance(value, str) else value
        if not isinstance(names, list | tuple) or not all(name in list(IncidentKind) for name in names):
            raise ValueError(f"should be a list of {', '.join(IncidentKind)}")
        return tuple(kind for kind in IncidentKind if kind in names)

    @field_validator("objective_latency_ms")
    @classmethod
    def _validate_latency_bound(cls, latency_ms: int) -> int:
        if latency_ms not in LATENCY_OBJECTIVES_MS:
            raise ValueError(f"should be one of {', '.join(map(str, LATENCY_OBJECTIVES_MS))}")
        return latency_ms

    _split_classes = field_validator("objective_excluded_classes", "shed_classes", mode="before")(validation.split_list)

    def with_changes(self, changes: dict[str, Any]) -> Policy:
        """Return a copy with ``changes`` applied; raise `ConfigurationError` that names every invalid value.

        None resets a value to its default. ``nodes`` and ``classes`` are merged field by field. A class set to None is
        removed, or reset if it is built in.
        """
        if changes.get("format", POLICY_FORMAT) != POLICY_FORMAT:
            raise ConfigurationError("policy format is not a setting: it is the version of the stored record")
        merged = self.model_dump()
        for name, value in changes.items():
            if name == "nodes" and isinstance(value, dict):
                for node, tags in value.items():
                    current = {**merged["nodes"].get(node, {}), **(tags if isinstance(tags, dict) else {})}
                    known = NodeTags.model_fields
                    merged["nodes"][node] = {tag: v for tag, v in current.items() if v is not None or tag not in known}
            elif name == "classes" and isinstance(value, dict):
                for traffic_class, fields in value.items():
                    current = merged["classes"].pop(traffic_class, {})
                    if isinstance(fields, dict):
                        merged["classes"][traffic_class] = traffic_classes.merge_class_changes(
                            traffic_class, current, fields
                        )
            elif value is None and name in merged:
                del merged[name]
            else:
                merged[name] = value
        try:
            policy = Policy.model_validate(merged)
        except ValidationError as error:
            raise ConfigurationError("; ".join(_format_error(e) for e in error.errors())) from error
        for name in policy.shed_classes:
            if name not in policy.get_traffic_classes():
                raise ConfigurationError(f"policy shed_classes: there is no class {name}: define it, or omit it here")
        return policy


def _covers_login(entries: tuple[str, ...], user: str, database: str) -> bool:
    return any(name in entries for name in ("*", user, f"@{database}", f"{user}@{database}"))


def _is_login_entry(entry: object) -> bool:
    """Reject patterns and Boolean words, which would otherwise be taken for role names and match nothing."""
    if not isinstance(entry, str) or entry in ("", "on", "off", "all"):
        return False
    return entry == "*" or not ("*" in entry or entry.endswith("@"))


def _format_error(error: Any) -> str:
    name = ".".join(str(section) for section in error["loc"] if section != "[key]")
    if error["type"] == "extra_forbidden":
        return f"policy {name} is not known: {validation.suggest_setting(Policy, error['loc'])}"
    expectation = validation.format_validation_error(error["type"], error["msg"], error.get("ctx"))
    return f"policy {name}: {expectation}, not {error.get('input')!r}"


DEFAULT_POLICY = Policy()
