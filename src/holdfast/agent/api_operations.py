"""Summaries and message types for the agent's OpenAPI description. A route without an entry is listed without them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from holdfast.api.inventory import (
    HostCheck,
    HostRequirements,
)
from holdfast.api.openapi import Operation
from holdfast.core.config.policy import Policy
from holdfast.core.model.backend_waits import BackendWaits
from holdfast.core.model.capture import CaptureManifest
from holdfast.core.model.catalog_version import CatalogVersion
from holdfast.core.model.cluster_config import NodeConfigStatus
from holdfast.core.model.drain import AffectedSessions
from holdfast.core.model.inventory import Inventory
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.outcome import OutcomeResult
from holdfast.core.model.proxy_backends import ProxyBackends
from holdfast.core.model.region import RegionReport, RegionRequest
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.model.role_lookup import ClientTrust, LoginCheck, LoginCheckResult, RoleLookup
from holdfast.core.model.server_activity import ServerActivity
from holdfast.core.model.server_profile import ServerProfile
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.backup.summary import BackupListing
from holdfast.features.backup.types import JobStatus
from holdfast.features.canary.types import TrialRequest, TrialStatus
from holdfast.features.cdc.types import SlotsReport
from holdfast.features.monitoring.activity.types import CurrentSessions, StopRequest
from holdfast.features.monitoring.checks.types import ScheduledResults
from holdfast.features.monitoring.doctor.types import HostFacts
from holdfast.features.monitoring.response.types import NodeEvidence
from holdfast.features.monitoring.statements.types import ClusterStatements
from holdfast.features.region.types import NodeCheck
from holdfast.features.upgrade.in_place.types import NodeUpgradeStatus, UpgradeRequest


@dataclass(frozen=True, slots=True)
class RequestResult:
    """The response to an operator request: status 200 if it was accepted, 409 if refused, 400 if malformed."""

    ok: bool
    message: str


def _describe_request(summary: str) -> Operation:
    return Operation(summary, request=dict[str, Any], response=RequestResult)


def _describe_download(summary: str) -> Operation:
    return Operation(summary, {"name": "Relative path of the file."}, media_type="application/octet-stream")


OPERATIONS: Final = {
    "GET /primary": Operation("Return 200 if the node is the primary and accepts writes, else 503."),
    "GET /replica": Operation(
        "Return 200 if the node is a standby that can serve reads, else 503.",
        {"lag": "Largest acceptable replay lag, in bytes or with a unit, as in `16MB`."},
    ),
    "GET /health": Operation("Return 200 if the agent works and PostgreSQL (on a witness, etcd) responds, else 503."),
    "GET /live": Operation("Return 200 while the process responds, whatever the state of PostgreSQL and etcd."),
    "GET /ready": Operation(
        "Return 200 for a serving primary, or a caught-up standby that is in the quorum if it belongs there, else 503."
        " No node of a paused cluster is ready."
    ),
    "GET /metrics": Operation("Return Prometheus metrics.", media_type="text/plain"),
    "GET /fresh": Operation("Return the `epoch` and, as `fresh_for_ms`, how long no other node can be primary."),
    "GET /node": Operation("Return the node's state and findings.", response=NodeReport),
    "GET /policy": Operation("Return the cluster's policy.", response=Policy),
    "GET /policy-copy": _describe_download("Download the agent's copy of the policy. Internal to the commands."),
    "GET /topology": Operation("Return the cluster's processes and their addresses.", response=ClusterTopology),
    "GET /events": Operation("Return the agent's recent events, one per line.", media_type="application/x-ndjson"),
    "GET /replication": Operation("Return the primary's replication progress.", response=ReplicationProgress),
    "GET /backend-waits": Operation(
        "Return the backends that wait for a lock, WAL or standbys.", response=BackendWaits
    ),
    "GET /catalog-version": Operation(
        "Return a checksum of a database's catalog. Internal to the proxies.",
        {"database": "Name of the database."},
        response=CatalogVersion,
    ),
    "POST /catalog-release": Operation(
        "Close the connection that computes a catalog's checksum. Internal to the proxies.",
        {"database": "Name of the database; all if omitted."},
    ),
    "POST /proxy-backends": Operation(
        "Report the backends of a proxy. Internal to the proxies.", request=ProxyBackends
    ),
    "GET /wal-sample": Operation("Open a WebSocket that reports WAL positions on request. Internal to the proxies."),
    "GET /quorum-lsn": Operation("Open a WebSocket that reports the quorum LSN on request. Internal to the proxies."),
    "GET /activity": Operation(
        "Sample the backends that need a CPU or a disk, and return what the proxies throttle.", response=ServerActivity
    ),
    "GET /evidence": Operation("Sample the server for a second, for `holdfast check now`.", response=NodeEvidence),
    "GET /checks": Operation(
        "Return the last results of the setup and tuning checks, which the primary's agent runs.",
        {"refresh": "`true` repeats the checks, and waits up to 20 seconds for them."},
        response=ScheduledResults,
    ),
    "GET /role": Operation(
        "Return a role's SCRAM secret and the HBA rules. Internal to the proxies, which use `api.auth_token_file`.",
        {"name": "Name of the role."},
        response=RoleLookup,
    ),
    "POST /role/check": Operation(
        "Check a client's certificate or MD5 response. Internal to the proxies, which use `api.auth_token_file`.",
        request=LoginCheck,
        response=LoginCheckResult,
    ),
    "GET /role/trust": Operation(
        "Return the CAs and revocation lists for clients. Internal to the proxies, which use `api.auth_token_file`.",
        {"known": "Digest of the version that the caller has."},
        response=ClientTrust,
    ),
    "GET /host": Operation("Return the facts about the host that `holdfast check setup` checks.", response=HostFacts),
    "GET /inventory": Operation("Return the objects that procedures treat specially.", response=Inventory),
    "GET /inventory/unlogged": Operation("List the unlogged tables and sequences.", response=list[str]),
    "POST /inventory/check": Operation(
        "Check the host for extensions and tablespace locations. Internal to the commands.",
        request=HostRequirements,
        response=HostCheck,
    ),
    "POST /region/check": Operation(
        "Return digests of the secrets that two regions share, and try the proxies. Internal to the commands.",
        {"salt": "Key of the digests.", "proxies": "Addresses of the other region's proxies, separated by spaces."},
        response=NodeCheck,
    ),
    "GET /statements": Operation(
        "Return the node's top statements, and those that recently became slower.",
        {
            "order": "`total-time` (default), `mean-time`, `calls`, `io` or `wal`.",
            "limit": "Length of each list, from 1 to 100; by default 10.",
            "ids": "Rank only the statements with these IDs, which are separated by spaces.",
        },
        response=ClusterStatements,
    ),
    "GET /console/state": Operation("Return the data that the web console shows. Internal to the console."),
    "GET /console/report": Operation(
        "Return an incident report as `html`. Internal to the console.", {"incident": "Number of the incident."}
    ),
    "GET /console/activity": Operation("Return the `report` on the activity of a period. Internal to the console."),
    "GET /activity/history": Operation(
        "Return a part of the stored activity history. Internal to the commands.", media_type="application/octet-stream"
    ),
    "GET /activity/recent": Operation("Return the last minute of the activity history. Internal to the agents."),
    "GET /activity/sessions": Operation(
        "Return the node's lock queues and oldest transactions.", response=CurrentSessions
    ),
    "POST /activity/stop": Operation(
        "Cancel a statement or terminate a session of this node.", request=StopRequest, response=RequestResult
    ),
    "GET /slots": Operation("Return the logical slots. Only the primary's agent answers.", response=SlotsReport),
    "POST /slots/sync": Operation("Exchange the state of the logical slots. Internal to the agents."),
    "GET /lost": Operation("List the node's reports of lost transactions.", response=list[LostTransactionReport]),
    "GET /lost/file": _describe_download("Download a file of lost rows."),
    "GET /captures": Operation("List the node's captures.", response=list[CaptureManifest]),
    "GET /captures/file": _describe_download("Download a file of a capture."),
    "GET /wal/segment": _describe_download("Download a complete WAL segment. Internal to the agents."),
    "GET /worker": Operation("Open a WebSocket to a worker process. Internal to the commands."),
    "GET /worker/read-only": Operation("Open a WebSocket to a restricted worker process. Internal to the commands."),
    "GET /outcome": Operation(
        "Return whether a transaction committed. Only the primary's agent answers; others return 421.",
        {
            "xid": "Transaction ID. Give either this or `token`.",
            "token": "Application token.",
            "epoch": "Epoch in which the transaction ran.",
            "lsn": "LSN of the application token.",
        },
        response=OutcomeResult,
    ),
    "GET /backups": Operation(
        "List the backups and the recoverable windows.",
        {"repo": "2 for the second repository."},
        response=BackupListing,
    ),
    "POST /job": Operation(
        "Start a backup or another long job, or return the job that prevents it. Internal to the commands.",
        {"kind": "Kind of the job."},
        request=dict[str, Any],
        response=JobStatus,
    ),
    "GET /job": Operation("Return a job's progress or result.", {"id": "ID of the job."}, response=JobStatus),
    "DELETE /job": Operation("Cancel a job.", {"id": "ID of the job."}, response=JobStatus),
    "POST /rescue/prepare": Operation("Resolve a table's name and archive the current WAL. Internal to the agents."),
    "POST /rescue/load": Operation("Create the copy of a rescued table. Internal to the agents."),
    "POST /activity": Operation("Report a proxy's throttling, and sample the backends. Internal to the proxies."),
    "POST /outcomes": Operation("Resolve commit tokens. Internal to the proxies."),
    "GET /sessions": Operation(
        "Describe the sessions that a stop of the server would end.",
        {
            "switchover": "If present, include the standbys whose queries a switchover would cancel.",
            "work": "If present, list only the transactions that have run for a second.",
        },
        response=AffectedSessions,
    ),
    "POST /switchover": _describe_request(
        "Switch over. Optional: `target`, `dry_run`, `force`, `lose_slots`, `at_ms`, `cancel`, and `drain` with "
        "`wait_timeout_s`, `timeout_s` and `terminate_sessions`."
    ),
    "POST /policy": _describe_request("Change the policy settings that the body names."),
    "POST /authorize": _describe_request("Confirm that the token has the operator right, and change nothing."),
    "POST /membership": _describe_request(
        "Start the `operation` `add`, `remove` or `reinit` for `node`. Removing a non-member needs `if_exists`."
    ),
    "GET /region": Operation(
        "Return the state of this region and the node's WAL position, for the other region.",
        {"tag": "Wait up to a second while the report has this tag."},
        response=RegionReport,
    ),
    "POST /region": Operation(
        "Change the pairing or the role of the region.", request=RegionRequest, response=RequestResult
    ),
    "GET /config": Operation(
        "Return the node's configuration and pending restart.",
        {"brief": "If present, return only the cluster-wide configuration, without querying the server."},
        response=NodeConfigStatus,
    ),
    "GET /config/profile": Operation(
        "Internal: return what standbys compare with the primary.", response=ServerProfile
    ),
    "POST /config/check": _describe_request("Check cluster-wide `parameters` and `hba` without storing them."),
    "GET /upgrade": Operation(
        "Show the major version, and the phase of an upgrade in place.", response=NodeUpgradeStatus
    ),
    "POST /upgrade": Operation(
        "Run one operation of an upgrade in place. Internal to the commands and the agents.",
        request=UpgradeRequest,
        response=NodeUpgradeStatus,
    ),
    "GET /upgrade/package": _describe_download("Download the converted catalogs. Internal to the agents."),
    "POST /canary": Operation(
        "Begin, renew, keep or roll back a change on this standby.", request=TrialRequest, response=TrialStatus
    ),
    "POST /restart": _describe_request(
        "Restart the server if it has `role`, or only check that with `dry_run`. Optional: `drain`."
    ),
    "POST /restart-agent": _describe_request("Re-execute the process, or only check that if `dry_run` is true."),
    "POST /approve": _describe_request("Approve the pending promotion."),
    "POST /game-day": _describe_request("Inject the `fault` `switchover` or `crash`, or only check it with `dry_run`."),
    "POST /ramp": _describe_request("Control the traffic ramp. `action` is `hold`, `resume`, `faster` or `end`."),
    "POST /quarantine": _describe_request("Review the quarantined `query`. `decision` is `release` or `keep`."),
    "POST /announce": _describe_request("Tell a node of a member that it does not know. Internal to the agents."),
    "POST /lease-grant": _describe_request("Grant a lease to a leader that cannot reach etcd. Internal to the agents."),
}
