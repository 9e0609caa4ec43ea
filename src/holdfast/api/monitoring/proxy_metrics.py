"""Metrics of a proxy, derived from its ``/status`` document."""

from collections.abc import Callable
from typing import Any, Final

from holdfast.api.monitoring.exposition import Metric, Samples, ms_to_seconds
from holdfast.core.model.client_errors import OTHER
from holdfast.core.model.latency import LATENCY_BOUNDS_S
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.core.model.quarantine import QuarantineState

ValueGetter = str | Callable[[Any], Any]
"""Key in a part of the status, or a function that computes a value from that part."""

NAMED_SERIES_MAX: Final = 500
"""Number of databases, and of pools, that are exported under their own names. The others are summed as `OTHER`."""


def _metric_factory(
    labels: tuple[str, ...], parts: Callable[[ProxyStatus], Samples]
) -> Callable[[str, ValueGetter, str], Metric[ProxyStatus]]:
    """Return a function that defines a metric with the given ``labels``.

    ``parts`` yields one tuple for each sample: its label values, then the part of the status that holds its value.
    """

    def row(name: str, getter: ValueGetter, description: str) -> Metric[ProxyStatus]:
        def read(status: ProxyStatus) -> Samples:
            for *values, part in parts(status):
                yield *values, part[getter] if isinstance(getter, str) else getter(part)

        return Metric(f"holdfast_proxy_{name}", description, labels, read)

    return row


def _sample_classes(status: ProxyStatus) -> Samples:
    for port, limiter in status["admission"].items():
        for name, class_queue in limiter["classes"].items():
            yield port, name, {**class_queue, "met": status["counters"][port]["classes"].get(name, {})}


def _sample_latency(status: ProxyStatus) -> Samples:
    return [(port, *item) for port, classes in status["latency"]["ports"].items() for item in classes.items()]


def _sample_failures(status: ProxyStatus) -> Samples:
    for port, name, histogram in _sample_latency(status):
        yield from ((port, name, cause, histogram[f"failed_{cause}"]) for cause in ("service", "client"))


def _sample_errors(status: ProxyStatus) -> Samples:
    return [(name, *item) for name, counts in status["client_errors"]["totals"].items() for item in counts.items()]


def _sample_databases(status: ProxyStatus) -> Samples:
    """Name the databases that were used first, so that each counter stays in its series."""
    return [(name if i < NAMED_SERIES_MAX else OTHER, db) for i, (name, db) in enumerate(status["databases"].items())]


def _sample_pools(status: ProxyStatus) -> Samples:
    """Skip databases that were never connected to, because a client could request any number of names."""
    named: set[tuple[str, ...]] = set()
    for port, pools in status["pools"].items():
        for pool in pools:
            if pool["database"] in status["databases"]:
                labels = port, pool["user"], pool["database"], pool["class"]
                if len(named) < NAMED_SERIES_MAX:
                    named.add(labels)
                yield *(labels if labels in named else (port, OTHER, OTHER, pool["class"])), pool


def _sample_breakers(status: ProxyStatus) -> Samples:
    return {item["node"]: item for item in sorted(status["breakers"], key=lambda item: item["epoch"])}.items()


def _sample_quarantine(status: ProxyStatus) -> Samples:
    active_states = QuarantineState.PROBATION, QuarantineState.REFUSED
    return [(state, [s for s in status["quarantine"] if s["state"] == state]) for state in active_states]


def _sample_primary_reads(status: ProxyStatus) -> Samples:
    reads = status["reads"]
    return [
        ("not_replayed", reads["on_primary_not_replayed"]),
        ("no_standby", reads["on_primary_no_standby"]),
        ("busy", reads["on_primary_busy"]),
        ("retried", reads["retried_on_primary"]),
    ]


def _class_counter(counter: str) -> ValueGetter:
    return lambda class_queue: class_queue["met"].get(counter, 0)


def _seconds_getter(key_ms: str) -> ValueGetter:
    return lambda part: ms_to_seconds(part[key_ms])


_global_metric = _metric_factory((), lambda status: [(status,)])
_replication_metric = _metric_factory((), lambda status: [(status["replication"],)])
_replay_metric = _metric_factory((), lambda status: [(status["transaction_replay"],)])
_ineligible_metric = _metric_factory(("reason",), lambda status: status["transaction_replay"]["ineligible"].items())
_throttle_metric = _metric_factory((), lambda status: [(status["throttling"],)])
_objective_metric = _metric_factory(("objective",), lambda status: status["slo"]["bad_requests"].items())
_hold_metric = _metric_factory(("port",), lambda status: status["held"].items())
_port_metric = _metric_factory(("port",), lambda status: status["counters"].items())
_limiter_metric = _metric_factory(("port",), lambda status: status["admission"].items())
_stale_cache_metric = _metric_factory(("port",), lambda status: status["stale_results"].items())
_class_metric = _metric_factory(("port", "class"), _sample_classes)
_pool_metric = _metric_factory(("port", "user", "database", "class"), _sample_pools)
_database_metric = _metric_factory(("database",), _sample_databases)
_failure_metric = _metric_factory(("port", "class", "cause"), _sample_failures)
_error_metric = _metric_factory(("database", "sqlstate"), _sample_errors)
_breaker_metric = _metric_factory(("node",), _sample_breakers)
_quarantine_metric = _metric_factory(("state",), _sample_quarantine)
_standby_metric = _metric_factory(
    ("node",), lambda status: [(item["node"], item) for item in status["reads"]["standbys"]]
)
_primary_read_metric = _metric_factory(("reason",), _sample_primary_reads)

PROXY_METRICS: Final[tuple[Metric[ProxyStatus], ...]] = (
    _global_metric("serving", "serving", "1 if the proxy has a primary for writes."),
    _global_metric("dcs_connected", "dcs_connected", "1 if the proxy is connected to etcd."),
    _global_metric("epoch", "epoch", "Newest epoch known to the proxy."),
    _global_metric("clients", "clients", "Client connections."),
    _global_metric(
        "worker_restarts_total",
        lambda status: sum(worker["restarts"] for worker in status.get("workers", ())),
        "Worker processes that have exited unexpectedly and been replaced.",
    ),
    Metric(
        "holdfast_proxy_transaction_duration_seconds",
        "Time that clients waited for a transaction or a single statement, including hold and queue time and failures.",
        ("port", "class"),
        lambda status: [(port, name, (h["counts"], h["sum_s"])) for port, name, h in _sample_latency(status)],
        LATENCY_BOUNDS_S,
    ),
    _error_metric("client_errors_total", int, "Failed transactions and logins, by their first error."),
    _failure_metric(
        "transactions_failed_total", int, "Failed transactions and refused connections, by cause (service or client)."
    ),
    _global_metric(
        "traces_rate_limited_total",
        lambda status: status["tracing"]["rate_limited"],
        "Sampled statements that got no span because of proxy.max_traced_statements_per_s.",
    ),
    _database_metric(
        "transactions_total", "transactions", "Completed transactions, excluding reads_on_standbys_total."
    ),
    _database_metric("transaction_seconds_total", _seconds_getter("transaction_ms"), "Time spent in transactions."),
    _database_metric("wait_seconds_total", _seconds_getter("wait_ms"), "Time that statements waited in the proxy."),
    _global_metric("slo_requests_total", lambda s: s["slo"]["requests"], "Requests that count toward the objectives."),
    _objective_metric("slo_bad_requests_total", int, "Those that missed the availability or latency objective."),
    _replication_metric("replication_connections", "connections", "Replication connections."),
    _replication_metric("replication_held_bytes", "held_bytes", "Replication output that waits for the quorum."),
    _replication_metric("replication_held_seconds", _seconds_getter("held_ms"), "Age of the oldest such output."),
    _hold_metric("statements_on_hold", int, "Statements held because no server is available."),
    _class_metric("statements_in_flight", "in_flight", "Admitted statements and transactions."),
    _class_metric("statements_waiting", "waiting", "Statements waiting for admission."),
    _class_metric("statements_over_quota", "over_quota", "Statements waiting because of a class quota."),
    _class_metric("statements_held_total", _class_counter("held"), "Statements that were held."),
    _class_metric(
        "statements_rejected_total", _class_counter("refused"), "Statements rejected by admission control or a timeout."
    ),
    _class_metric(
        "outcomes_unknown_total",
        _class_counter("unknown"),
        "Interrupted transactions with an unknown outcome.",
    ),
    _class_metric(
        "transactions_rolled_back_total",
        _class_counter("rolled_back"),
        "Transactions rolled back by a server failure.",
    ),
    _replay_metric("transactions_replayed_total", "replayed", "Interrupted transactions that were replayed."),
    _replay_metric("replays_mismatched_total", "mismatched", "Replays rolled back because a response differed."),
    _replay_metric(
        "replays_abandoned_total",
        "abandoned",
        "Replays ended by a timeout, a rejection, the client or another failure.",
    ),
    _ineligible_metric("replays_ineligible_total", int, "Interrupted transactions that could not be replayed."),
    _port_metric(
        "sessions_timed_out_total", "sessions_timed_out", "Sessions that the proxy terminated for a class limit."
    ),
    _limiter_metric("admission_limit", "limit", "Effective concurrency limit."),
    _limiter_metric("admission_baseline", "baseline", "Normal number of concurrent statements."),
    _limiter_metric(
        "ramp_ratio",
        lambda limiter: limiter["ramp"] and limiter["ramp"]["percent"] / 100,
        "Step of the running ramp, where 1 is full load.",
    ),
    _limiter_metric(
        "ramp_held", lambda limiter: bool(limiter["ramp"] and limiter["ramp"]["held"]), "1 if the ramp is on hold."
    ),
    _pool_metric("pool_size", "size", "Maximum number of pooled server connections."),
    _pool_metric("pool_open", "open", "Open pooled server connections."),
    _pool_metric("pool_in_use", lambda pool: pool["open"] - pool["idle"], "Pooled server connections in use."),
    _pool_metric("pool_waiting", "waiting", "Sessions waiting for a pooled connection."),
    _pool_metric("pools_nearly_full", "nearly_full", "Pools that have been nearly exhausted for some time."),
    _port_metric("server_connections_opened_total", "servers_opened", "Server connections opened."),
    _port_metric("server_connections_failed_total", "servers_refused", "Failed server connection attempts."),
    _port_metric("server_connections_lost_total", "servers_lost", "Server connections lost while in use."),
    _breaker_metric("breaker_open", lambda breaker: breaker["state"] != "closed", "1 if the breaker is not closed."),
    _global_metric("breakers_opened_total", "breakers_opened", "Times that a circuit breaker has opened."),
    _quarantine_metric("quarantined_queries", len, "Queries in quarantine, by state (probation or refused)."),
    _throttle_metric("throttle_limits", lambda state: len(state["limits"]), "Throttled queries and traffic classes."),
    _throttle_metric(
        "throttle_waiting",
        lambda state: sum(limit["waiting"] for limit in state["limits"]),
        "Statements that wait because of throttling.",
    ),
    _throttle_metric(
        "throttle_requeues_total", "requeues", "Running executions of throttled queries that the proxy tried to cancel."
    ),
    _throttle_metric("throttle_burst_waits_total", "burst_waits", "Statements that waited as the excess of a burst."),
    _stale_cache_metric("stale_results_total", "hits", "Stale results served from the cache."),
    _stale_cache_metric("stale_cache_bytes", "size_bytes", "Memory used by the stale result cache."),
    _standby_metric("standby_readable", "eligible", "1 if the standby's lag allows reads."),
    _standby_metric("standby_lag_seconds", _seconds_getter("lag_ms"), "Replay lag of the standby."),
    _global_metric(
        "reads_on_standbys_total",
        lambda status: status["reads"]["on_standbys"],
        "Reads with route=auto that a standby served.",
    ),
    _primary_read_metric(
        "reads_on_primary_total",
        int,
        "Reads with route=auto sent to the primary: standbys lacked a write, were unavailable or busy, or failed.",
    ),
)
