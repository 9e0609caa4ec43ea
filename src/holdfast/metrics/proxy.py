"""The metrics of a proxy, read from what its ``/status`` says: the two cannot disagree."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from holdfast.metrics.exposition import Metric, Samples, seconds
from holdfast.model.suspect import Standing

Status = Mapping[str, Any]
Figure = str | Callable[[Any], Any]
"""A key of a part of the status, or how to get a figure out of that part."""


def _rows(labels: tuple[str, ...], parts: Callable[[Status], Samples]) -> Callable[[str, Figure, str], Metric[Status]]:
    """What makes metrics of like ``parts`` of the status; each part comes behind the values of its labels."""

    def row(name: str, figure: Figure, meaning: str) -> Metric[Status]:
        def read(status: Status) -> Samples:
            for *values, part in parts(status):
                yield *values, part[figure] if isinstance(figure, str) else figure(part)

        return Metric(f"holdfast_proxy_{name}", meaning, labels, read)

    return row


def _classes(status: Status) -> Samples:
    for port, gate in status["admission"].items():
        for name, line in gate["classes"].items():
            yield port, name, {**line, "met": status["counters"][port]["classes"].get(name, {})}


def _pools(status: Status) -> Samples:
    """Not of databases that were only asked for: a client could make up any number of them."""
    return [
        (port, p["user"], p["database"], p["class"], p)
        for port, pools in status["pools"].items()
        for p in pools
        if p["database"] in status["databases"]
    ]


def _breakers(status: Status) -> Samples:
    return {each["node"]: each for each in sorted(status["breakers"], key=lambda each: each["epoch"])}.items()


def _suspects(status: Status) -> Samples:
    held = Standing.ALONE, Standing.REFUSED
    return [(standing, [s for s in status["quarantine"] if s["standing"] == standing]) for standing in held]


def _reads_on_primary(status: Status) -> Samples:
    reads = status["reads"]
    return [*((why, reads[f"on_primary_{why}"]) for why in ("written", "none", "busy")), ("redone", reads["redone"])]


def _met(what: str) -> Figure:
    return lambda line: line["met"].get(what, 0)


def _time(key_ms: str) -> Figure:
    return lambda part: seconds(part[key_ms])


_whole = _rows((), lambda status: [(status,)])
_held = _rows(("port",), lambda status: status["held"].items())
_port = _rows(("port",), lambda status: status["counters"].items())
_gate = _rows(("port",), lambda status: status["admission"].items())
_stale = _rows(("port",), lambda status: status["stale_answers"].items())
_class = _rows(("port", "class"), _classes)
_pool = _rows(("port", "user", "database", "class"), _pools)
_database = _rows(("database",), lambda status: status["databases"].items())
_breaker = _rows(("node",), _breakers)
_suspect = _rows(("standing",), _suspects)
_standby = _rows(("node",), lambda status: [(each["node"], each) for each in status["reads"]["standbys"]])
_on_primary = _rows(("reason",), _reads_on_primary)

PROXY: Final = (
    _whole("serving", "serving", "1 while there is a primary to send writes to."),
    _whole("store_connected", "store_connected", "1 while the store is heard."),
    _whole("epoch", "epoch", "The newest epoch that is known here."),
    _whole("clients", "clients", "Connections of clients."),
    _database("transactions_total", "transactions", "Transactions that have ended, without reads_on_standbys_total."),
    _database("transaction_seconds_total", _time("inside_ms"), "The time that they were in the database."),
    _database("wait_seconds_total", _time("waited_ms"), "The time that statements waited in the proxy."),
    _held("statements_on_hold", int, "Statements that are held because no server is to be had."),
    _class("statements_inside", "inside", "Statements and transactions in the database."),
    _class("statements_waiting", "waiting", "Statements that wait to be let in."),
    _class("statements_over_quota", "over_quota", "Those of them that wait for a quota of their own."),
    _class("statements_held_total", _met("held"), "Statements that were held."),
    _class("statements_refused_total", _met("refused"), "Statements that were shed, or waited in vain."),
    _class("outcomes_unknown_total", _met("unknown"), "Transactions lost with a server that may have been committed."),
    _class("transactions_undone_total", _met("undone"), "Transactions lost with a server that were not committed."),
    _port("sessions_given_up_total", "sessions_given_up", "Sessions ended for a limit that their server did not keep."),
    _gate("admission_limit", "limit", "Statements that are let in at once, for whatever reason."),
    _gate("admission_usual", "usual", "Statements that are usually inside at once."),
    _gate("adaptive_limit", lambda gate: gate["adaptive"] and gate["adaptive"]["limit"], "The bound found by trial."),
    _gate(
        "ramp_ratio",
        lambda gate: gate["ramp"] and gate["ramp"]["percent"] / 100,
        "While there is a ramp: what it lets in, relative to what is usual.",
    ),
    _gate("ramp_held", lambda gate: bool(gate["ramp"] and gate["ramp"]["held"]), "1 while a person holds a ramp."),
    _pool("pool_size", "size", "Shared server connections that there may be."),
    _pool("pool_open", "open", "Those that there are."),
    _pool("pool_in_use", lambda pool: pool["open"] - pool["idle"], "Those that somebody has."),
    _pool("pool_waiting", "waiting", "Sessions that wait for one."),
    _pool("pools_nearly_full", "nearly_full", "Pools that have been nearly used up for a while."),
    _port("server_connections_opened_total", "servers_opened", "Connections to servers that were made."),
    _port("server_connections_failed_total", "servers_refused", "Those that came to nothing."),
    _port("server_connections_lost_total", "servers_lost", "Those that were lost while a session had them."),
    _breaker("breaker_open", lambda breaker: breaker["state"] != "closed", "1 while a server is only probed."),
    _whole("breakers_opened_total", "breakers_opened", "How often a breaker has opened."),
    _suspect("suspects", len, "Statements in quarantine: on trial (alone), or refused."),
    _stale("stale_answers_total", "given", "Older answers that were given because there was no other."),
    _stale("stale_answers_kept_bytes", "kept_bytes", "Memory that such answers take."),
    _standby("standby_readable", "read_from", "1 while a standby is near enough to be read from."),
    _standby("standby_lag_seconds", _time("lag_ms"), "How far its replay is behind the primary."),
    _whole(
        "reads_on_standbys_total",
        lambda status: status["reads"]["on_standbys"],
        "Reads of route=auto that a standby answered.",
    ),
    _on_primary(
        "reads_on_primary_total",
        int,
        "Those that went to the primary: no standby had what was written, none was near, all were busy, or one failed.",
    ),
)
