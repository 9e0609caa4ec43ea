"""The slots at risk in ``holdfast check failover``."""

from holdfast.cluster.status import StatusPart
from holdfast.features.cdc.operations import list_slots_at_risk

STATUS = StatusPart(list_slots_at_risk=list_slots_at_risk)
