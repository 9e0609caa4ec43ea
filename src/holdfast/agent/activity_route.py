"""The route through which the proxies sample the server's load and exchange their throttling reports."""

import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from typing import Final

from aiohttp import web

from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.model.errors import ConfigurationError, HoldfastError, StoredStateError
from holdfast.core.model.server_activity import ACTIVITY_PATH, ServerActivity, ThrottleReport
from holdfast.postgres.instance import Instance
from holdfast.system.cgroups import count_cpus
from holdfast.system.priority import prioritize_sampler
from holdfast.system.procfs import read_process_state

THROTTLE_REPORT_TTL_S = 3.0
"""Time for which an agent passes a proxy's throttling report on to the other proxies."""


IO_LOAD: Final = 0.25
"""Load of a process that waits for a data file. Storage is assumed to serve four requests at a time for each CPU."""
REPORTS_MAX: Final = 256
_CPUCLOCK_SCHED: Final = 2

_ACTIVE_QUERY: Final = """
SELECT pid, coalesce(leader_pid, pid), wait_event ~ '^(DataFile|BufFile|AioIo)' FROM pg_stat_get_activity(NULL)
 WHERE state = 'active' AND backend_type IN ('client backend', 'parallel worker') AND pid <> pg_backend_pid()
   AND coalesce(wait_event_type, '') NOT IN ('Lock', 'Timeout')
"""


async def sample_activity(instance: Instance) -> ServerActivity:
    """Sample the backends that need a CPU or a disk. Raises `PostgresError` or OSError.

    The kernel is asked whether a process is runnable, because PostgreSQL reports no wait event for some sleeps.
    """
    loads: dict[int, float] = defaultdict(float)
    cpu_ms: dict[int, float] = defaultdict(float)
    cpus = count_cpus(instance.require_postmaster().pid)
    session = instance.get_session("load")
    rows = await session.fetch(_ACTIVE_QUERY)
    for pid in session.list_pids():
        prioritize_sampler(pid)
    for pid, leader_pid, waits_for_io in rows:
        with suppress(OSError):  # the process has exited
            cpu_ms[leader_pid] += _read_cpu_time_ms(pid)
        if (read_process_state(pid) or ("",))[0] == "R":
            loads[leader_pid] += 1
        elif waits_for_io:
            loads[leader_pid] += IO_LOAD
    return ServerActivity(cpus, dict(loads), cpu_ms=dict(cpu_ms))


def _read_cpu_time_ms(pid: int) -> float:
    """Read the clock of clock_getcpuclockid(3). The times in /proc have a resolution of only 10 ms."""
    return round(1000 * time.clock_gettime(~pid << 3 | _CPUCLOCK_SCHED), 2)


def build_routes(instance: Instance | None, hooks: FeatureHooks) -> list[ServiceRoute]:
    """Return the routes for a node's server, or for a witness if ``instance`` is None."""
    reports: dict[str, tuple[float, ThrottleReport]] = {}

    async def handle(request: web.Request) -> web.Response:
        try:
            if instance is None:
                raise NotPrimaryError("a witness has no server: ask the agent of the primary")
            for proxy in [name for name, (expires_s, _) in reports.items() if expires_s < time.monotonic()]:
                del reports[proxy]
            if request.method == "POST":
                report = ThrottleReport.from_json(await request.read())
                if len(reports) < REPORTS_MAX or report.proxy in reports:
                    reports[report.proxy] = time.monotonic() + THROTTLE_REPORT_TTL_S, report
            activity = await sample_activity(instance)
        except StoredStateError as error:
            return build_error_response(ConfigurationError(str(error)))
        except HoldfastError as error:
            return build_error_response(error)
        except OSError as error:
            return build_error_response(HoldfastError(f"could not inspect the postmaster: {error.strerror}"))
        current_reports = tuple(report for _, report in reports.values())
        activity = replace(activity, reports=current_reports, write_restriction=hooks.get_write_restriction())
        return web.json_response(body=activity.to_json())

    return [ServiceRoute(method, ACTIVITY_PATH, handle) for method in ("GET", "POST")]
