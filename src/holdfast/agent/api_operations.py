"""Summaries and message types of the core's routes. The OpenAPI description lists any other without them."""

from typing import Final

from holdfast.api.inventory import (
    HostCheck,
    HostRequirements,
)
from holdfast.api.openapi import Operation, RequestResult, describe_download, describe_request
from holdfast.core.config.policy import Policy
from holdfast.core.model.backend_waits import BackendWaits
from holdfast.core.model.catalog_version import CatalogVersion
from holdfast.core.model.cluster_config import NodeConfigStatus
from holdfast.core.model.drain import AffectedSessions
from holdfast.core.model.inventory import Inventory
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.outcome import OutcomeResult
from holdfast.core.model.proxy_backends import ProxyBackends
from holdfast.core.model.region import RegionReport, RegionRequest
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.model.role_lookup import (
    ClientTrust,
    LoginCheck,
    LoginCheckResult,
    RoleLookup,
    ServerSocket,
    SocketLogin,
)
from holdfast.core.model.server_activity import ServerActivity
from holdfast.core.model.server_profile import ServerProfile
from holdfast.core.model.topology import ClusterTopology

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
    "GET /node-stream": Operation("Open a WebSocket that sends the node's state on request. Internal to the agents."),
    "GET /policy": Operation("Return the cluster's policy.", response=Policy),
    "GET /policy-copy": describe_download("Download the agent's copy of the policy. Internal to the commands."),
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
    "POST /role/socket": Operation(
        "Return the Unix socket if a login may use it. Internal to the proxies, which use `api.auth_token_file`.",
        request=SocketLogin,
        response=ServerSocket,
    ),
    "GET /role/trust": Operation(
        "Return the CAs and revocation lists for clients. Internal to the proxies, which use `api.auth_token_file`.",
        {"known": "Digest of the version that the caller has."},
        response=ClientTrust,
    ),
    "GET /inventory": Operation("Return the objects that procedures treat specially.", response=Inventory),
    "GET /inventory/unlogged": Operation("List the unlogged tables and sequences.", response=list[str]),
    "POST /inventory/check": Operation(
        "Check the host for extensions and tablespace locations. Internal to the commands.",
        request=HostRequirements,
        response=HostCheck,
    ),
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
    "POST /switchover": describe_request(
        "Switch over. Optional: `target`, `dry_run`, `force`, `lose_slots`, `at_ms`, `cancel`, and `drain` with "
        "`wait_timeout_s`, `timeout_s` and `terminate_sessions`."
    ),
    "POST /policy": describe_request("Change the policy settings that the body names."),
    "POST /authorize": describe_request("Confirm that the token has the operator right, and change nothing."),
    "POST /membership": describe_request(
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
    "POST /config/check": describe_request("Check cluster-wide `parameters` and `hba` without storing them."),
    "POST /restart": describe_request(
        "Restart the server if it has `role`, or only check that with `dry_run`. Optional: `drain`."
    ),
    "POST /restart-agent": describe_request("Re-execute the process, or only check that if `dry_run` is true."),
    "POST /approve": describe_request("Approve the pending promotion."),
    "POST /ramp": describe_request("Control the traffic ramp. `action` is `hold`, `resume`, `faster` or `end`."),
    "POST /quarantine": describe_request("Review the quarantined `query`. `decision` is `release` or `keep`."),
    "POST /announce": describe_request("Tell a node of a member that it does not know. Internal to the agents."),
    "POST /lease-grant": describe_request("Grant a lease to a leader that cannot reach etcd. Internal to the agents."),
}
SIDECAR_PATHS: Final = (
    "/activity",
    "/backend-waits",
    "/catalog-release",
    "/catalog-version",
    "/outcomes",
    "/proxy-backends",
    "/quorum-lsn",
    "/replication",
    "/topology",
    "/wal-sample",
)
"""The read-only routes that also accept the token of a sidecar. The others reveal the work of other roles."""
