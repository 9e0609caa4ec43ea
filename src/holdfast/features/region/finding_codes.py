"""The codes of the findings that only this feature reports."""

from dataclasses import replace
from typing import Final

from holdfast.core.model.finding_codes import CONFIGURATION

GROUPS: Final = (replace(CONFIGURATION, rank=2710, codes="config_not_copied"),)
