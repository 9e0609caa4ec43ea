"""The Grafana dashboard, in the JSON model of Grafana 9 and later."""

import re
from collections.abc import Mapping
from typing import Any, Final

_COLUMNS = 3
_WIDTH = 8
_HEIGHT = 7
_DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_SELECTOR: Final = re.compile(r"\b(holdfast[_:]\w+|up)\b(?:\{(.*?)\})?")
_DURATION: Final = "holdfast_proxy_transaction_duration_seconds"

Panel = tuple[str, str, Mapping[str, str]]
"""A title, a Grafana unit, and the queries by their legend."""


def _rate(counter: str, labels: str = "instance") -> str:
    return f"sum by ({labels}) (rate({counter}[$__rate_interval]))"


def _quantile(quantile: float, labels: str = "le") -> str:
    return f"histogram_quantile({quantile}, {_rate(f'{_DURATION}_bucket', labels)})"


def _node_panel(title: str, unit: str, query: str, legend: str = "") -> Panel:
    return title, unit, {f"{{{{instance}}}} {legend}".strip(): query}


_ROWS: Final[Mapping[str, tuple[Panel, ...]]] = {
    "Service": (
        ("Requests", "reqps", {"{{port}} {{class}}": _rate(f"{_DURATION}_count", "port, class")}),
        ("Latency", "s", {f"p{percent:g}": _quantile(percent / 100) for percent in (50, 95, 99)}),
        ("Latency by class (p99)", "s", {"{{class}}": _quantile(0.99, "le, class")}),
        ("Errors", "reqps", {"{{class}} {{cause}}": _rate("holdfast_proxy_transactions_failed_total", "class, cause")}),
        ("Error budget burn rate", "none", {"{{objective}} {{window}}": 'holdfast:slo_burn_rate{window=~"5m|1h|6h"}'}),
        (
            "Waiting statements",
            "none",
            {
                "{{class}}": "sum by (class) (holdfast_proxy_statements_waiting)",
                "no server": "sum(holdfast_proxy_statements_on_hold)",
            },
        ),
    ),
    "Cluster": (
        _node_panel("Primary", "bool_yes_no", 'holdfast_node_primary{process="agent"}'),
        _node_panel("Processes that respond", "bool_yes_no", 'up{job="holdfast"}'),
        ("Findings", "none", {"all": "sum(holdfast_node_findings) or 0 * count(holdfast_node_alarm)"}),
        ("Replay lag", "s", {"{{node}}": "holdfast_node_standby_lag_seconds"}),
        ("Replay lag in bytes", "bytes", {"{{node}}": "holdfast_node_standby_replay_lag_bytes"}),
        _node_panel("WAL retained by slots", "bytes", "holdfast_node_slot_retained_bytes", "{{slot}}"),
    ),
    "Regions (with a standby region)": (
        ("Primary region", "bool_yes_no", {"this region": "max(holdfast_node_region_primary)"}),
        (
            "Region lag and RPO",
            "s",
            {name: f"min(holdfast_node_region_{name.lower()}_seconds)" for name in ("lag", "RPO")},
        ),
        ("Region lag in bytes", "bytes", {"lag": "min(holdfast_node_region_lag_bytes)"}),
    ),
    "Connections": (
        _node_panel("Clients", "none", "holdfast_proxy_clients"),
        _node_panel(
            "Fullest transaction pool",
            "percentunit",
            # With session pooling, a proxy has no pools.
            "max by (instance) (holdfast_proxy_pool_in_use / holdfast_proxy_pool_size) "
            "or 0 * max by (instance) (holdfast_proxy_clients)",
        ),
        _node_panel("Connection slots in use", "percentunit", "holdfast_node_sessions / holdfast_node_max_sessions"),
    ),
    "PostgreSQL": (
        _node_panel("WAL generated", "Bps", _rate("holdfast_node_wal_bytes_total")),
        _node_panel("Sessions waiting for WAL", "none", "holdfast_node_wal_waiting_sessions"),
        _node_panel("Checkpoints per hour", "none", "increase(holdfast_node_checkpoints_total[1h])", "{{kind}}"),
        _node_panel("Time in checkpoint sync", "percentunit", _rate("holdfast_node_checkpoint_sync_seconds_total")),
        _node_panel(
            "Cache hit ratio",
            "percentunit",
            "{0} / ({0} + {1})".format(*(_rate(f"holdfast_node_blocks_{kind}_total") for kind in ("hit", "read"))),
        ),
        _node_panel("Temporary files", "Bps", _rate("holdfast_node_temp_bytes_total")),
        _node_panel("Deadlocks", "ops", _rate("holdfast_node_deadlocks_total")),
        _node_panel("Oldest transaction", "s", "holdfast_node_oldest_transaction_seconds"),
        (
            "Wraparound age (limit: 2 billion)",
            "short",
            {"transaction ID": "max(holdfast_node_xid_age)", "multixact ID": "max(holdfast_node_multixact_age)"},
        ),
    ),
    "Hosts": (
        _node_panel("CPU", "percentunit", "holdfast_node_cpu_busy_ratio"),
        _node_panel("Available memory", "bytes", "holdfast_node_memory_available_bytes"),
        _node_panel("Pages swapped", "ops", _rate("holdfast_node_swapped_pages_total")),
        _node_panel("Free disk space", "bytes", "holdfast_node_disk_free_bytes", "{{volume}}"),
        _node_panel("Free inodes", "short", "holdfast_node_disk_free_inodes", "{{volume}}"),
        (
            "Time to certificate expiry (with TLS)",
            "dtdurations",
            {"{{certificate}}": "min by (certificate) (holdfast_certificate_expiry_timestamp_seconds) - time()"},
        ),
    ),
    "Backups (with a repository)": (
        ("Age of the newest backup", "s", {"{{type}}": "time() - max by (type) (holdfast_backup_timestamp_seconds)"}),
        ("Recoverable window", "s", {"length": "time() - max(holdfast_backup_window_start_timestamp_seconds)"}),
        _node_panel("WAL not yet archived", "bytes", "holdfast_node_archive_lag_bytes"),
    ),
}


def build_dashboard() -> dict[str, Any]:
    """Return a dashboard with variables for the data source and the cluster, so that it can be imported unchanged."""
    panels: list[dict[str, Any]] = []
    top = 0
    for title, row in _ROWS.items():
        panels.append({"type": "row", "title": title, "gridPos": {"x": 0, "y": top, "w": _COLUMNS * _WIDTH, "h": 1}})
        for index, panel in enumerate(row):
            y = top + 1 + index // _COLUMNS * _HEIGHT
            position = {"x": index % _COLUMNS * _WIDTH, "y": y, "w": _WIDTH, "h": _HEIGHT}
            panels.append({**_build_panel(*panel), "gridPos": position})
        top = y + _HEIGHT
    clusters = 'label_values(up{job="holdfast"}, cluster)'
    variables: list[dict[str, object]] = [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        {"name": "cluster", "label": "Cluster", "type": "query", "datasource": _DATASOURCE, "query": clusters},
    ]
    return {
        "uid": "holdfast",
        "title": "Holdfast",
        "tags": ["holdfast", "postgresql"],
        "schemaVersion": 37,
        "time": {"from": "now-3h", "to": "now"},
        "refresh": "30s",
        "graphTooltip": 1,  # one crosshair in all panels
        "templating": {"list": [{**variable, "refresh": 1} for variable in variables]},
        "panels": [{"id": number, **panel} for number, panel in enumerate(panels, 1)],
    }


def _build_panel(title: str, unit: str, queries: Mapping[str, str]) -> dict[str, Any]:
    return {
        "type": "timeseries",
        "title": title,
        "datasource": _DATASOURCE,
        "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
        "options": {"tooltip": {"mode": "multi", "sort": "desc"}},
        "targets": [
            {"refId": chr(ord("A") + index), "expr": _select_cluster(query), "legendFormat": legend}
            for index, (legend, query) in enumerate(queries.items())
        ],
    }


def _select_cluster(query: str) -> str:
    return _SELECTOR.sub(lambda m: f'{m[1]}{{cluster="$cluster"{", " + m[2] if m[2] else ""}}}', query)
