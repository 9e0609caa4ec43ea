"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation, RequestResult
from holdfast.api.service import Route
from holdfast.core.model.host_facts import HOST_FACTS_PATH, HostFacts
from holdfast.features.monitoring.activity.types import (
    HISTORY_PATH,
    RECENT_PATH,
    SESSIONS_PATH,
    STOP_PATH,
    CurrentSessions,
    StopRequest,
)
from holdfast.features.monitoring.checks.types import SCHEDULED_CHECKS_PATH, ScheduledResults
from holdfast.features.monitoring.response.types import EVIDENCE_PATH, NodeEvidence

GET_EVIDENCE: Final = Route(
    "GET", EVIDENCE_PATH, Operation("Sample the server for a second, for `holdfast check now`.", response=NodeEvidence)
)
GET_CHECKS: Final = Route(
    "GET",
    SCHEDULED_CHECKS_PATH,
    Operation(
        "Return the last results of the setup and tuning checks, which the primary's agent runs.",
        {"refresh": "`true` repeats the checks, and waits up to 20 seconds for them."},
        response=ScheduledResults,
    ),
)
GET_HOST_FACTS: Final = Route(
    "GET",
    HOST_FACTS_PATH,
    Operation("Return the facts about the host that `holdfast check setup` checks.", response=HostFacts),
)
GET_HISTORY: Final = Route(
    "GET",
    HISTORY_PATH,
    Operation(
        "Return a part of the stored activity history. Internal to the commands.", media_type="application/octet-stream"
    ),
)
GET_RECENT_ACTIVITY: Final = Route(
    "GET", RECENT_PATH, Operation("Return the last minute of the activity history. Internal to the agents.")
)
LIST_SESSIONS: Final = Route(
    "GET", SESSIONS_PATH, Operation("Return the node's lock queues and oldest transactions.", response=CurrentSessions)
)
STOP_SESSION: Final = Route(
    "POST",
    STOP_PATH,
    Operation("Cancel a statement or terminate a session of this node.", request=StopRequest, response=RequestResult),
    needs_cluster_token=True,
)
