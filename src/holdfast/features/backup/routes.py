"""The feature's routes in the agent's HTTP API."""

from typing import Any, Final

from holdfast.api.openapi import Operation, describe_download
from holdfast.api.service import Route
from holdfast.features.backup.rescue.types import LOAD_PATH, PREPARE_PATH
from holdfast.features.backup.summary import BackupListing
from holdfast.features.backup.types import JOB_PATH, LISTING_PATH, SEGMENT_PATH, JobStatus

GET_SEGMENT: Final = Route(
    "GET",
    SEGMENT_PATH,
    describe_download("Download a complete WAL segment. Internal to the agents."),
    needs_cluster_token=True,
)
LIST_BACKUPS: Final = Route(
    "GET",
    LISTING_PATH,
    Operation(
        "List the backups and the recoverable windows.",
        {"repo": "2 for the second repository."},
        response=BackupListing,
    ),
)
START_JOB: Final = Route(
    "POST",
    JOB_PATH,
    Operation(
        "Start a backup or another long job, or return the job that prevents it. Internal to the commands.",
        {"kind": "Kind of the job."},
        request=dict[str, Any],
        response=JobStatus,
    ),
    needs_cluster_token=True,
)
GET_JOB: Final = Route(
    "GET",
    JOB_PATH,
    Operation("Return a job's progress or result.", {"id": "ID of the job."}, response=JobStatus),
    needs_cluster_token=True,
)
CANCEL_JOB: Final = Route(
    "DELETE",
    JOB_PATH,
    Operation("Cancel a job.", {"id": "ID of the job."}, response=JobStatus),
    needs_cluster_token=True,
)
PREPARE_RESCUE: Final = Route(
    "POST",
    PREPARE_PATH,
    Operation("Resolve a table's name and archive the current WAL. Internal to the agents."),
    needs_cluster_token=True,
)
LOAD_RESCUED_TABLE: Final = Route(
    "POST",
    LOAD_PATH,
    Operation("Create the copy of a rescued table. Internal to the agents."),
    needs_cluster_token=True,
)
