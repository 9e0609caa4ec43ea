"""Operator functions for logical slots."""

from dataclasses import replace

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.requests import record_audit_event, require_operator_right
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.cdc.types import (
    LOGICAL_SLOTS_DCS_KEY,
    SLOT_REPORT_TIMEOUT_MS,
    SLOTS_PATH,
    SlotRegistry,
    SlotsReport,
)


async def read_slots(cluster: ClusterClient) -> SlotsReport:
    """Return the primary's report. Raises `HoldfastError` if there is no primary or its agent does not respond."""
    primary = await cluster.find_serving_primary()
    if primary is None:
        raise HoldfastError(
            "could not read the logical slots: no agent confirms that it is the primary; see `holdfast status`"
        )
    try:
        agent = cluster.agent_client(primary)
        return await agent.get(SLOTS_PATH, SlotsReport.from_json, SLOT_REPORT_TIMEOUT_MS)
    except AgentUnavailableError as error:
        raise HoldfastError(
            f"could not read the logical slots from {primary}: {error}; see `holdfast status`"
        ) from error


async def list_slots_at_risk(cluster: ClusterClient) -> list[str]:
    """Describe each slot that is not ready on a promotable standby. Raises `DcsUnavailableError`."""
    try:
        return (await read_slots(cluster)).list_not_ready()
    except HoldfastError:
        registry, _ = await _read_registry(cluster)
        return [f'slot "{name}" could not be checked: the primary does not respond' for name in registry.slot_ids]


async def list_slot_names(cluster: ClusterClient) -> list[str]:
    """Name the primary's slots or, if it does not respond, those that it last recorded. Raises `HoldfastError`."""
    try:
        return [slot.name for slot in (await read_slots(cluster)).slots]
    except HoldfastError:
        registry, _ = await _read_registry(cluster)
        return list(registry.slot_ids)


async def clear_gap(cluster: ClusterClient, name: str) -> None:
    """Remove the record of a lost slot. Raises `ConfigurationError` if there is none."""
    await require_operator_right(cluster)
    while True:
        registry, revision = await _read_registry(cluster)
        remaining = tuple(gap for gap in registry.gaps if gap.name != name)
        if remaining == registry.gaps:
            raise ConfigurationError(f'--clear-gap: no gap is recorded for slot "{name}"; see `holdfast status slots`')
        key = DcsKeys(cluster.name).build(LOGICAL_SLOTS_DCS_KEY)
        value = replace(registry, gaps=remaining).to_json()
        if await cluster.dcs().compare_and_swap(key, value, revision) is not None:
            await record_audit_event(cluster, "slots.gap_cleared", slot=name)
            return


async def _read_registry(cluster: ClusterClient) -> tuple[SlotRegistry, int]:
    entry = await cluster.dcs().get(DcsKeys(cluster.name).build(LOGICAL_SLOTS_DCS_KEY))
    return (SlotRegistry(), 0) if entry is None else (SlotRegistry.from_json(entry.value), entry.revision)
