"""The contents of the exported files, as texts by relative path."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Final
from urllib.parse import urlsplit

import jinja2
import yaml

from holdfast.core.model.components import identify_host, parse_hostname
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.monitoring.export.dashboard import build_dashboard

ALERTMANAGER_FILE: Final = "alertmanager.yml"

_TEMPLATES: Final = jinja2.Environment(
    loader=jinja2.PackageLoader("holdfast.features.monitoring.export"),
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    keep_trailing_newline=True,
    variable_start_string="<<",  # Prometheus has templates of its own in double braces
    variable_end_string=">>",
)
_TEMPLATES.filters["quote"] = lambda value: json.dumps(value, ensure_ascii=False)


@dataclass(frozen=True, slots=True)
class ExportOptions:
    """The options that apply to all clusters in a directory. An empty URL leaves its receivers unconfigured."""

    webhook_url: str = field(default="", repr=False)
    escalation_url: str = field(default="", repr=False)
    runbook_url: str = "docs/runbooks/alerts.md"
    alertmanagers: tuple[str, ...] = ("localhost:9093",)


@dataclass(frozen=True, slots=True)
class Target:
    """A process to scrape."""

    process: str
    instance: str
    url: str | None
    """None if the process has no known HTTP address."""
    host: str = ""
    """The result of `identify_host`."""


def list_targets(topology: ClusterTopology) -> list[Target]:
    urls = {name: address.api_url for name, address in topology.addresses.items()}
    targets = [
        *(Target("agent", name, urls.get(name)) for name in topology.nodes),
        *(Target("witness", name, urls.get(name)) for name in topology.witnesses),
        *(Target("proxy", proxy.name, proxy.api_url) for proxy in topology.proxies),
    ]
    return [replace(target, host=identify_host(topology, parse_hostname(target.url or ""))) for target in targets]


def render_cluster_files(label: str, targets: list[Target], ca_pem: str | None) -> dict[str, str]:
    """Return one cluster's file for Prometheus's service discovery and, with TLS, its CA certificates."""
    # The name is in `instance`, because some metrics use `node` for the standby that they describe.
    groups = [
        {
            "targets": [urlsplit(target.url).netloc],
            "labels": {"job": "holdfast", "cluster": label, "process": target.process, "instance": target.instance}
            | ({"host": target.host} if target.host else {}),
        }
        for target in targets
        if target.url
    ]
    heading = "# Written by `holdfast cluster monitoring export`. Repeat it after adding or removing a node or proxy.\n"
    files = {f"holdfast-targets/{label}.yml": heading + yaml.safe_dump(groups, sort_keys=False)}
    return files if ca_pem is None else {**files, f"holdfast-targets/{label}.crt": ca_pem}


def render_shared_files(clusters: Mapping[str, bool], options: ExportOptions) -> dict[str, str]:
    """Return the files that serve all clusters. ``clusters`` says by label whether each uses TLS."""
    files = {
        name: _TEMPLATES.get_template(f"{name}.j2").render(clusters=clusters, **asdict(options))
        for name in ("prometheus.yml", "holdfast-rules.yml", ALERTMANAGER_FILE)
    }
    return files | {"holdfast-dashboard.json": json.dumps(build_dashboard(), indent=2) + "\n"}
