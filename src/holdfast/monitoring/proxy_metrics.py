"""The metrics of a proxy, read from what its ``/status`` says: the two cannot disagree."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from holdfast.model.quarantine import QuarantineState
from holdfast.monitoring.exposition import Metric, Samples, ms_to_seconds

ProxyStatus = Mapping[str, Any]
ValueGetter = str | Callable[[Any], Any]
"""A key of a part of the status, or how to get a figure out of that part."""


def _metric_factory(
    labels: tuple[str, ...], parts: Callable[[ProxyStatus], Samples]
) -> Callable[[str, ValueGetter, str], Metric[ProxyStatus]]:
    """What makes metrics of like ``parts`` of the status; each part comes behind the values of its labels."""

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


def _sample_pools(status: ProxyStatus) -> Samples:
    """Not of databases that were only asked for: a client could make up any number of them."""
    return [
        (port, p["user"], p["database"], p["class"], p)
        for port, pools in status["pools"].items()
        for p in pools
        if p["database"] in status["databases"]
    ]


def _sample_breakers(status: ProxyStatus) -> Samples:
    return {item["node"]: item for item in sorted(status["breakers"], key=lambda item: item["epoch"])}.items()


def _sample_quarantine(status: ProxyStatus) -> Samples:
    active_states = QuarantineState.PROBATION, QuarantineState.REFUSED
    return [(state, [s for s in status["quarantine"] if s["state"] == state]) for state in active_states]


def _sample_primary_reads(status: ProxyStatus) -> Samples:
    reads = status["reads"]
    return [
        *((reason, reads[f"on_primary_{reason}"]) for reason in ("not_replayed", "no_standby", "busy")),
        ("redone", reads["retried_on_primary"]),
    ]


def _class_counter(counter: str) -> ValueGetter:
    return lambda class_queue: class_queue["met"].get(counter, 0)


def _seconds_getter(key_ms: str) -> ValueGetter:
    return lambda part: ms_to_seconds(part[key_ms])


_global_metric = _metric_factory((), lambda status: [(status,)])
_hold_metric = _metric_factory(("port",), lambda status: status["held"].items())
_port_metric = _metric_factory(("port",), lambda status: status["counters"].items())
_limiter_metric = _metric_factory(("port",), lambda status: status["admission"].items())
_stale_cache_metric = _metric_factory(("port",), lambda status: status["stale_results"].items())
_class_metric = _metric_factory(("port", "class"), _sample_classes)
_pool_metric = _metric_factory(("port", "user", "database", "class"), _sample_pools)
_database_metric = _metric_factory(("database",), lambda status: status["databases"].items())
_breaker_metric = _metric_factory(("node",), _sample_breakers)
_quarantine_metric = _metric_factory(("standing",), _sample_quarantine)
_standby_metric = _metric_factory(
    ("node",), lambda status: [(item["node"], item) for item in status["reads"]["standbys"]]
)
_primary_read_metric = _metric_factory(("reason",), _sample_primary_reads)

PROXY_METRICS: Final = (
    _global_metric("serving", "serving", "1 while there is a primary to send writes to."),
    _global_metric("dcs_connected", "dcs_connected", "1 while the store is heard."),
    _global_metric("epoch", "epoch", "The newest epoch that is known here."),
    _global_metric("clients", "clients", "Connections of clients."),
    _database_metric(
        "transactions_total", "transactions", "Transactions that have ended, without reads_on_standbys_total."
    ),
    _database_metric(
        "transaction_seconds_total", _seconds_getter("transaction_ms"), "The time that they were in the database."
    ),
    _database_metric("wait_seconds_total", _seconds_getter("wait_ms"), "The time that statements waited in the proxy."),
    _hold_metric("statements_on_hold", int, "Statements that are held because no server is to be had."),
    _class_metric("statements_in_flight", "in_flight", "Statements and transactions in the database."),
    _class_metric("statements_waiting", "waiting", "Statements that wait to be let in."),
    _class_metric("statements_over_quota", "over_quota", "Those of them that wait for a quota of their own."),
    _class_metric("statements_held_total", _class_counter("held"), "Statements that were held."),
    _class_metric(
        "statements_rejected_total", _class_counter("refused"), "Statements that were shed, or waited in vain."
    ),
    _class_metric(
        "outcomes_unknown_total",
        _class_counter("unknown"),
        "Transactions lost with a server that may have been committed.",
    ),
    _class_metric(
        "transactions_rolled_back_total",
        _class_counter("rolled_back"),
        "Transactions lost with a server that were not committed.",
    ),
    _port_metric(
        "sessions_timed_out_total", "sessions_timed_out", "Sessions ended for a limit that their server did not keep."
    ),
    _limiter_metric("admission_limit", "limit", "Statements that are let in at once, for whatever reason."),
    _limiter_metric("admission_baseline", "baseline", "Statements that are usually inside at once."),
    _limiter_metric(
        "adaptive_limit",
        lambda limiter: limiter["adaptive"] and limiter["adaptive"]["limit"],
        "The bound found by trial.",
    ),
    _limiter_metric(
        "ramp_ratio",
        lambda limiter: limiter["ramp"] and limiter["ramp"]["percent"] / 100,
        "While there is a ramp: what it lets in, relative to what is usual.",
    ),
    _limiter_metric(
        "ramp_held", lambda limiter: bool(limiter["ramp"] and limiter["ramp"]["held"]), "1 while a person holds a ramp."
    ),
    _pool_metric("default_pool_size", "size", "Shared server connections that there may be."),
    _pool_metric("pool_open", "open", "Those that there are."),
    _pool_metric("pool_in_use", lambda pool: pool["open"] - pool["idle"], "Those that somebody has."),
    _pool_metric("pool_waiting", "waiting", "Sessions that wait for one."),
    _pool_metric("pools_nearly_full", "nearly_full", "Pools that have been nearly used up for a while."),
    _port_metric("server_connections_opened_total", "servers_opened", "Connections to servers that were made."),
    _port_metric("server_connections_failed_total", "servers_refused", "Those that came to nothing."),
    _port_metric("server_connections_lost_total", "servers_lost", "Those that were lost while a session had them."),
    _breaker_metric("breaker_open", lambda breaker: breaker["state"] != "closed", "1 while a server is only probed."),
    _global_metric("breakers_opened_total", "breakers_opened", "How often a breaker has opened."),
    _quarantine_metric("suspects", len, "Statements in quarantine: on trial (alone), or refused."),
    _stale_cache_metric("stale_results_total", "hits", "Older answers that were given because there was no other."),
    _stale_cache_metric("stale_cache_bytes", "size_bytes", "Memory that such answers take."),
    _standby_metric("standby_readable", "eligible", "1 while a standby is near enough to be read from."),
    _standby_metric("standby_lag_seconds", _seconds_getter("lag_ms"), "How far its replay is behind the primary."),
    _global_metric(
        "reads_on_standbys_total",
        lambda status: status["reads"]["on_standbys"],
        "Reads of route=auto that a standby answered.",
    ),
    _primary_read_metric(
        "reads_on_primary_total",
        int,
        "Those that went to the primary: no standby had what was written, none was near, all were busy, or one failed.",
    ),
)
