"""Operator functions for objectives and game days. All raise `DcsUnavailableError` and `StoredStateError`."""

import contextlib
import time

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.monitoring.error_budget import BudgetRecord
from holdfast.api.proxy_status import query_proxies
from holdfast.api.requests import build_requester_headers
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.core.model.json_record import get_adapter
from holdfast.features.slo.rules import build_slo_report
from holdfast.features.slo.settings import GameDayFault
from holdfast.features.slo.timeouts import GAME_DAY_RECOVERY_TIMEOUT_MS
from holdfast.features.slo.types import (
    GAME_DAY_PATH,
    GAME_DAYS_DCS_KEY,
    GameDay,
    GameDayHistory,
    GameDayResult,
    SloReport,
)
from holdfast.system.waiting import Wait


async def read_slo_report(cluster: ClusterClient) -> SloReport:
    """Evaluate the objectives from the records in the DCS, updated by the proxies that respond."""
    policy = await cluster.read_policy()
    now_ms = round(time.time() * 1000)
    # In this order, a record that a proxy saves and forgets in between is not missed.
    statuses = [response.status.get("slo", {}) for response in await query_proxies(cluster) if response.status]
    stored = await cluster.dcs().list(DcsKeys(cluster.name).error_budget)
    records = [BudgetRecord.from_json(entry.value) for entry in stored.entries]
    records += [get_adapter(BudgetRecord).validate_python(r) for status in statuses for r in status.get("records", ())]
    newest = {record.id: record for record in sorted(records, key=lambda record: record.until_ms)}
    return build_slo_report(newest.values(), policy, now_ms)


async def read_game_day_history(cluster: ClusterClient) -> GameDayHistory:
    entry = await cluster.dcs().get(DcsKeys(cluster.name).build(GAME_DAYS_DCS_KEY))
    return GameDayHistory() if entry is None else GameDayHistory.from_json(entry.value)


async def read_game_days(cluster: ClusterClient) -> tuple[GameDay, ...]:
    """Return the recorded game days, oldest first."""
    return (await read_game_day_history(cluster)).days


async def start_game_day(cluster: ClusterClient, fault: GameDayFault, *, dry_run: bool = False) -> str:
    """Have the primary's agent inject a fault, and return its message. Raises `HoldfastError` if it refuses."""
    primary = await cluster.require_serving_primary("start a game day")
    agent = cluster.agent_client(primary, build_requester_headers())
    body = {"fault": fault.value, "dry_run": dry_run}
    try:
        reply = await agent.submit(GAME_DAY_PATH, body, cluster.timeouts.local_start_timeout_ms)
    except AgentUnavailableError as error:
        raise HoldfastError(
            f"the agent of {primary} did not respond: {error}. "
            "Check `holdfast cluster game-day history` before you try again"
        ) from error
    if not reply.ok:
        raise HoldfastError(reply.message)
    return reply.message


async def wait_for_game_day(cluster: ClusterClient) -> GameDay:
    """Return the latest game day that injected a fault, once it has a result. Raises `HoldfastError` on timeout."""
    wait = Wait((GAME_DAY_RECOVERY_TIMEOUT_MS + cluster.timeouts.local_start_timeout_ms) / 1000)
    while not wait.has_expired():
        with contextlib.suppress(DcsUnavailableError):
            not_run = GameDayResult.REFUSED, GameDayResult.MISSED
            days = [day for day in await read_game_days(cluster) if day.result not in not_run]
            if days and days[-1].result is not GameDayResult.RUNNING:
                return days[-1]
        await wait.pause()
    raise HoldfastError("timed out waiting for the result of the game day: see `holdfast status`")
