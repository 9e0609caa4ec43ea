"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation
from holdfast.api.service import Route

GET_STATE: Final = Route(
    "GET", "/console/state", Operation("Return the data that the web console shows. Internal to the console.")
)
GET_REPORT: Final = Route(
    "GET",
    "/console/report",
    Operation("Return an incident report as `html`. Internal to the console.", {"incident": "Number of the incident."}),
)
GET_ACTIVITY: Final = Route(
    "GET", "/console/activity", Operation("Return the `report` on the activity of a period. Internal to the console.")
)
