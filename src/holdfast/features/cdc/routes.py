"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation
from holdfast.api.service import Route
from holdfast.features.cdc.types import SLOTS_PATH, SYNC_PATH, SlotsReport

LIST_SLOTS: Final = Route(
    "GET", SLOTS_PATH, Operation("Return the logical slots. Only the primary's agent answers.", response=SlotsReport)
)
SYNC_SLOTS: Final = Route(
    "POST",
    SYNC_PATH,
    Operation("Exchange the state of the logical slots. Internal to the agents."),
    needs_cluster_token=True,
)
