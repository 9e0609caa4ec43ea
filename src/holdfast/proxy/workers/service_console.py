"""Execution of SHOW commands and reloads in all workers."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

import structlog

from holdfast.core.config.timeouts import WorkerTimeouts
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.workers.show_merge import Rows, extract_totals, merge_rows
from holdfast.proxy.workers.worker import ControlState
from holdfast.proxy.workers.worker_set import WorkerSlot, call_workers, is_answered, wait_for_answers

log = structlog.get_logger(__name__)


class ServiceConsole:
    """Owner of the `ControlState`. All workers receive the reloads in the same order."""

    def __init__(self, slots: Sequence[WorkerSlot], state: ControlState, users: UserRegistry) -> None:
        self._slots = slots
        self._users = users
        self.state = state
        self.lock = asyncio.Lock()
        """Held while `state` lacks a reload that has been sent. A worker that started then would miss it."""
        self._totals: defaultdict[str, dict[int, Rows]] = defaultdict(dict)
        """By table and worker number, the counters that have been shown. Number 0 has those of former workers."""

    async def reload(self) -> list[str] | m.ErrorReport:
        """Return the notices or the first error. A worker that does not respond reloads when it continues."""
        async with self.lock:
            calls = call_workers(self._slots, "reload")
            # A reload waits for nothing, so the fastest worker can describe the result.
            states = await wait_for_answers(call_workers(self._slots, "describe").values(), grace_s=0)
            if not states:
                return m.error("57P03", "no worker of the proxy is running", hint="Try again.")
            self.state = states[0]
            if all(finding.code != "reload_failed" for finding in self.state.reload_findings):
                with suppress(ConfigurationError):  # the file has changed again since the workers read it
                    self._users.replace_users(UserRegistry.from_settings(self.state.settings.proxy))
        results = await wait_for_answers(calls.values(), WorkerTimeouts.unresponsive_s)
        for result in results:
            if isinstance(result, m.ErrorReport):
                return result
        late = [f"worker {n} does not respond, and has not reloaded yet" for n in calls if not calls[n].done()]
        return [*dict.fromkeys(text for notices in results for text in notices), *late]

    async def reload_and_log(self) -> None:
        result = await self.reload()
        if isinstance(result, m.ErrorReport):
            log.error("proxy.reload_failed", error=result.text)
        else:
            log.info("proxy.reloaded", notices=result)

    async def show(self, table: str) -> tuple[Rows, list[str]]:
        """Return the rows of a SHOW command, and a notice for each worker that has not answered."""
        channels = {slot.number: slot.channel for slot in self._slots}
        calls = call_workers(self._slots, "show", table)
        await wait_for_answers(calls.values(), WorkerTimeouts.unresponsive_s)
        running = [slot.number for slot in self._slots if slot.channel and slot.channel is channels[slot.number]]
        parts = {number: calls[number].result() for number in running if is_answered(calls[number])}
        totals = self._totals[table]
        totals |= {number: kept for number, rows in parts.items() if (kept := extract_totals(table, rows))}
        notices = [f"worker {n} does not respond, so the result is incomplete" for n in running if n not in parts]
        return merge_rows(table, list((totals | parts).values())) if parts else [], notices

    def retire(self, number: int) -> None:
        """Keep the counters that have been shown for a worker that has exited."""
        for table, totals in self._totals.items():
            if number in totals:
                totals[0] = merge_rows(table, [totals.pop(n) for n in (0, number) if n in totals])
