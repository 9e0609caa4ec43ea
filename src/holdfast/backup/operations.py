"""Operator functions for backups, which act through the DCS and the agents."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.backup.types import JOB_PATH, JobProgress, JobStatus
from holdfast.config.timeouts import JOB_POLL_INTERVAL_S, JOB_REQUEST_TIMEOUT_MS
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import BackupError
from holdfast.model.json_record import get_adapter

T = TypeVar("T")


async def run_job(
    cluster: ClusterClient, node: str, kind: str, request: object, result_type: type[T], progress: JobProgress
) -> T:
    """Run a job on ``node``, or attach to an identical one on any node, and return its result.

    A conflicting job is waited for. Cancelling this call does not end the job. ``progress`` receives each change of
    the phase or its completed fraction. Raises `BackupError` if the job fails, and `AgentUnavailableError`.
    """
    parameters = get_adapter(type(request)).dump_python(request, mode="json")
    while True:
        try:
            job = await _call(cluster, node, "POST", {"kind": kind}, parameters)
        except AgentUnavailableError as error:
            raise AgentUnavailableError(f"could not use the agent of {node}: {error}. See `holdfast status`") from error
        if (job.kind, job.parameters) != (kind, parameters):
            progress(f"waiting for the {job.kind} on {job.node} (`holdfast backup cancel` ends it)", None)
            while job in await list_jobs(cluster):  # noqa: ASYNC110 (the job is on another host)
                await asyncio.sleep(JOB_POLL_INTERVAL_S)
            continue
        last = await _follow_job(cluster, job, progress)
        if last is None and job.node != node:  # only the lock of a failed node was left
            continue
        if last is None or not last.is_finished:
            raise BackupError(
                f"the {kind} was interrupted: the agent of {job.node} has failed or was restarted. "
                "See `holdfast status`, and run the command again"
            )
        if last.error is not None:
            raise BackupError(last.error)
        result: T = get_adapter(result_type).validate_python(last.result)
        return result


async def _follow_job(cluster: ClusterClient, job: JobStatus, progress: JobProgress) -> JobStatus | None:
    """Return the last status that the job's agent has reported, once the job has ended or has lost its lock."""
    last = None
    while last is None or not last.is_finished:
        try:
            previous, last = last, await _call(cluster, job.node, "GET", {"id": job.id})
            if previous is None or (previous.phase, previous.fraction) != (last.phase, last.fraction):
                progress(last.phase, last.fraction)
        except BackupError:
            break
        except AgentUnavailableError:
            if job not in await list_jobs(cluster):
                break
        await asyncio.sleep(0 if last and last.is_finished else JOB_POLL_INTERVAL_S)
    return last


async def list_jobs(cluster: ClusterClient) -> list[JobStatus]:
    """Return the running jobs as they were when they started."""
    snapshot = await cluster.dcs().list(DcsKeys(cluster.name).backup_jobs)
    return [JobStatus.from_json(entry.value) for entry in snapshot.entries]


async def cancel_job(cluster: ClusterClient, job: JobStatus) -> None:
    await _call(cluster, job.node, "DELETE", {"id": job.id})


async def _call(
    cluster: ClusterClient, node: str, method: str, query: dict[str, str], body: object = None
) -> JobStatus:
    client = cluster.agent_client(node)
    return await client.call(method, JOB_PATH, JobStatus.from_json, BackupError, JOB_REQUEST_TIMEOUT_MS, query, body)
