"""What people decide about a running cluster: durability, who may be promoted and when. Kept in the store."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any

from pydantic import Field, ValidationError, field_validator

from holdfast.config.dynamic_settings import (
    SETTINGS_PAGE,
    ZONE_PATTERN,
    DynamicSettings,
    format_validation_error,
    suggest_setting,
)
from holdfast.config.traffic_classes import (
    BUILT_IN_CLASSES,
    ClassName,
    TrafficClass,
    get_class_defaults,
    merge_class_changes,
)
from holdfast.model.cluster_state import NodeName
from holdfast.model.errors import ConfigurationError, StoredStateError
from holdfast.model.json_record import check_format
from holdfast.model.quarantine import FINGERPRINT_DIGITS

POLICY_FORMAT = 2
DEFAULT_MAX_FAILOVER_LAG_BYTES = 1024 * 1024


class Durability(StrEnum):
    """What an acknowledged commit has survived."""

    STRICT = "strict"
    """It is on a quorum of standbys; without one, writes wait."""
    DEGRADING = "degrading"
    """It is on a quorum of standbys while there is one; without one, writes go on locally."""
    ASYNCHRONOUS = "asynchronous"
    """It is on the primary only; a promotion may lose up to ``max_failover_lag_bytes``."""


class PromotionMode(StrEnum):
    """Who starts a failover."""

    AUTOMATIC = "automatic"
    APPROVED = "approved"
    """The voters wait for a person's ``holdfast approve``; a switchover asks nobody again."""


class QuarantineMode(StrEnum):
    """What becomes of statements that may have killed a primary."""

    PROBATION = "probation"
    """Each proxy lets in one at a time, and more step by step as they do no harm."""
    REFUSED = "refused"
    """Nobody may run them until a person releases them."""
    OFF = "off"


class ReadRoute(StrEnum):
    """Where a session's reads on the writable port go."""

    PRIMARY = "primary"
    AUTO = "auto"
    """What surely only reads goes to a standby that shows all that the session has written; the rest to the primary."""


class NodeTags(DynamicSettings):
    """What is special about one node."""

    promotable: bool = Field(True, description="whether it may become the primary; if not, no commit waits for it")
    priority: int = Field(0, ge=0, le=100, description="among equally good candidates the highest is promoted")
    readable: bool = Field(True, description="whether clients may read from it; if not, they read elsewhere")
    zone: str = Field("", pattern=ZONE_PATTERN, description="among equals, one in the lost primary's zone is preferred")


class Policy(DynamicSettings):
    """The policy of a cluster, changed at run time with ``holdfast policy set``."""

    durability: Durability = Field(
        Durability.STRICT,
        description="where an acknowledged commit is: on a quorum, on a quorum while there is one, or on the primary",
    )
    synchronous_node_count: int | None = Field(
        None, ge=1, le=15, description="standbys that confirm each commit; half of them, rounded up, if unset"
    )
    max_failover_lag_bytes: int = Field(
        DEFAULT_MAX_FAILOVER_LAG_BYTES, ge=0, le=1 << 50,
        description="log that a promotion may lose at most while commits are local; above it people decide",
    )  # fmt: skip
    promotion: PromotionMode = Field(
        PromotionMode.AUTOMATIC, description="whether a failover starts by itself or waits for `holdfast approve`"
    )
    paused: bool = Field(False, description="agents look on and touch nothing: no start, stop, failover or rejoin")
    nodes: dict[NodeName, NodeTags] = Field({}, description="tags of single nodes: promotable, priority, zone")
    admission: bool = Field(True, description="whether proxies bound and ramp what they let into a server at once")
    max_concurrent_statements: int | None = Field(
        None, ge=1, le=100_000,
        description="statements that a proxy lets into a server at once, on each port; unset: any number",
    )  # fmt: skip
    adaptive_concurrency: bool = Field(
        False,
        description="whether each proxy finds by trial how many statements at once the server bears, "
        "and lets in no more; at most `max_concurrent_statements`",
    )
    ramp_start_percent: int = Field(
        10, ge=1, le=100, description="after a promotion, the part of the usual number that is let in first; 100: all"
    )
    ramp_window_s: int = Field(
        60, ge=1, le=3600, description="in which it climbs to all, if the new primary is not as fast as usual before"
    )
    prewarm_mib_per_s: int = Field(
        0, ge=0, le=10_000,
        description="standbys read at most so much to have in their caches what is hot on the primary, and a new "
        "primary to have the rest; 0: nobody does",
    )  # fmt: skip
    prewarm_max_list_kib: int = Field(
        4096, ge=16, le=65_536,
        description="what the list of hot blocks may take; a line of some 40 bytes tells of up to 64 blocks",
    )  # fmt: skip
    breaker_failure_threshold: int = Field(
        5, ge=0, le=1000,
        description="connections to a server that fail in a row until a proxy only probes it; 0: all go on trying",
    )  # fmt: skip
    breaker_open_ms: int = Field(
        200,
        ge=10,
        le=60_000,
        description="from then to the first probe; doubled up to eight times with each that fails",
    )
    quarantine: QuarantineMode = Field(
        QuarantineMode.PROBATION,
        description="treatment of a statement that crashed a server: alone (probation), refused, off",
    )
    quarantine_duration_s: int = Field(
        3600, ge=1, le=2_592_000, description="time after which automatic quarantine expires"
    )
    stale_cache_mib: int = Field(
        0, ge=0, le=65_536,
        description="memory of each port of a proxy for the last good answers to reads that say how old theirs may be; "
        "0: none is kept",
    )  # fmt: skip
    max_staleness_s_by_query: dict[str, Annotated[int, Field(ge=1, le=31_536_000)]] = Field(
        {}, max_length=1000,
        description="how old an answer may be, in seconds, by the fingerprint of a statement, if its text does not say",
    )  # fmt: skip
    capture_timeout_s: int = Field(
        120, ge=0, le=86_400,
        description="how long a failed node's return may wait for its capture; 0: nothing is captured",
    )  # fmt: skip
    commit_tracking: bool = Field(
        False,
        description="whether proxies put a token into each writing transaction, so that a client whose commit lost its "
        "server is told what became of it",
    )
    objective_rto_ms: int | None = Field(
        None, ge=0, le=86_400_000,
        description="the longest stall that was promised; reports of incidents say whether it was kept",
    )  # fmt: skip
    objective_rpo_ms: int | None = Field(
        None, ge=0, le=86_400_000,
        description="how far back what is lost may reach; 0: nothing that was acknowledged may be lost",
    )  # fmt: skip
    objective_availability_percent: float | None = Field(
        None, ge=0, lt=100, description="the availability that was promised, in percent of 30 days: the error budget"
    )
    route: ReadRoute = Field(
        ReadRoute.PRIMARY,
        description="where reads on the writable port go: primary, or auto (to standbys, what surely only reads)",
    )
    route_overrides: dict[str, ReadRoute] = Field(
        {}, max_length=1000,
        description="other than `route`, by `user`, `@database` or `user@database` (the narrowest counts); "
        "for sessions that begin then",
    )  # fmt: skip
    max_read_lag_ms: int = Field(
        10_000, ge=10, le=600_000,
        description="a standby that is further behind is not read from, until it has been within half of it for "
        "`standby_readmit_delay_ms`",
    )  # fmt: skip
    standby_readmit_delay_ms: int = Field(2000, ge=0, le=600_000, description="see `max_read_lag_ms`")
    read_wait_timeout_ms: int = Field(
        500, ge=0, le=60_000,
        description="how long a read waits for a standby that shows what `holdfast.wait_for` names; then the primary",
    )  # fmt: skip
    allow_client_class: bool = Field(
        True,
        description="whether clients may name their class: in a comment, `/* holdfast: class=background */`, or as "
        "they connect, `options='-c holdfast.class=background'`",
    )
    classes: dict[ClassName, TrafficClass] = Field(
        {}, max_length=32, description="classes of sessions: shares, bounds, who is in them"
    )
    format: int = Field(POLICY_FORMAT, description="version of this record's layout")

    def get_tags(self, node: str) -> NodeTags:
        """The tags of a node; the plain ones if it has none."""
        return self.nodes.get(node, NodeTags())

    def is_promotable(self, node: str) -> bool:
        """Whether the node may become the primary."""
        return self.get_tags(node).promotable

    def is_readable(self, node: str) -> bool:
        """Whether the read-only port leads there."""
        return self.get_tags(node).readable

    def get_route(self, user: str, database: str) -> ReadRoute:
        """Where the reads of a user's sessions in a database go, if they say nothing themselves."""
        for name in (f"{user}@{database}", user, f"@{database}"):
            if name in self.route_overrides:
                return self.route_overrides[name]
        return self.route

    def get_traffic_classes(self) -> dict[str, TrafficClass]:
        """All classes by name: the built-in ones, as far as they are not changed, and own ones."""
        return {**BUILT_IN_CLASSES, **self.classes}

    def flatten(self) -> dict[str, Any]:
        """Every setting as a value of JSON, by the name that ``holdfast policy set`` has for it."""
        values = self.model_dump(mode="json", exclude={"nodes", "classes", "format"})
        sections: dict[str, DynamicSettings] = {
            **self.nodes,
            **{f"classes.{n}": c for n, c in self.get_traffic_classes().items()},
        }
        for prefix, section in sections.items():
            values |= {f"{prefix}.{name}": value for name, value in section.model_dump(mode="json").items()}
        return values

    def get_non_default_values(self) -> dict[str, Any]:
        """Those of `by_name` that somebody has changed."""
        classes = {name: get_class_defaults(name) for name in self.classes}
        defaults = Policy(nodes=dict.fromkeys(self.nodes, NodeTags()), classes=classes).flatten()
        return {name: value for name, value in self.flatten().items() if value != defaults[name]}

    @property
    def has_session_limits(self) -> bool:
        """Whether the sessions of any class can come to be stopped."""
        return any(traffic_class.has_session_limits for traffic_class in self.classes.values())

    @property
    def has_resource_limits(self) -> bool:
        """Whether any class has a limit of processor time or temporary files."""
        return any(traffic_class.has_resource_limits for traffic_class in self.classes.values())

    @property
    def allows_async_commit(self) -> bool:
        """Whether a commit may be acknowledged with no standby's word (k = 0)."""
        return self.durability is not Durability.STRICT

    def to_json(self) -> bytes:
        """The stored form."""
        return self.model_dump_json().encode()

    @classmethod
    def from_json(cls, raw: bytes) -> Policy:
        """Read the stored form; raises RegisterError if it is not a policy of this format."""
        hint = (
            "note its values (`etcdctl get /holdfast/CLUSTER/policy`), delete that key, and set them again with "
            f"`holdfast policy set` under the names in {SETTINGS_PAGE}"
        )
        check_format(raw, "policy", POLICY_FORMAT, hint)
        try:
            return cls.model_validate_json(raw)
        except ValidationError as error:
            raise StoredStateError(f"the policy cannot be read: {error.errors()[0]['msg']}") from error

    @field_validator("max_staleness_s_by_query")
    @classmethod
    def _validate_fingerprints(cls, max_staleness_s_by_query: dict[str, int]) -> dict[str, int]:
        for name in max_staleness_s_by_query:
            if not (len(name) == FINGERPRINT_DIGITS and set(name) <= set("0123456789abcdef")):
                raise ValueError(
                    f"{name!r} is no fingerprint: `holdfast quarantine fingerprint 'SELECT …'` says that of a statement"
                )
        return max_staleness_s_by_query

    def with_changes(self, changes: dict[str, Any]) -> Policy:
        """This policy with other values; raises ConfigurationError that names every wrong one.

        A setting of None has its default again. ``nodes`` merges: tags of nodes that are not mentioned, and tags not
        mentioned of a node that is, stay. A tag of None has its default again. ``classes`` merges in the same way; a
        class of None is removed, or as built in.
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
                        merged["classes"][traffic_class] = merge_class_changes(traffic_class, current, fields)
            elif value is None and name in merged:
                del merged[name]
            else:
                merged[name] = value
        try:
            return Policy.model_validate(merged)
        except ValidationError as error:
            raise ConfigurationError("; ".join(_format_error(e) for e in error.errors())) from error


def _format_error(error: Any) -> str:
    name = ".".join(str(section) for section in error["loc"] if section != "[key]")
    if error["type"] == "extra_forbidden":
        return f"policy {name} is not known: {suggest_setting(Policy, error['loc'])}"
    expectation = format_validation_error(error["type"], error["msg"], error.get("ctx"))
    return f"policy {name}: {expectation}, not {error.get('input')!r}"


DEFAULT_POLICY = Policy()
