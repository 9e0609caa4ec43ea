"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation
from holdfast.api.service import Route
from holdfast.features.canary.types import TRIAL_PATH, TrialRequest, TrialStatus

CHANGE_TRIAL: Final = Route(
    "POST",
    TRIAL_PATH,
    Operation("Begin, renew, keep or roll back a change on this standby.", request=TrialRequest, response=TrialStatus),
    needs_cluster_token=True,
)
