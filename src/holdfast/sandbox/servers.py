"""The servers that a local cluster uses, and the plan by which its supervisor runs them."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from holdfast.config.timeouts import LocalTimeouts, Timeouts
from holdfast.sandbox.layout import PROXY_NAME, ClusterFile, ClusterLayout, ServerProgram
from holdfast.sandbox.supervisor_plan import ProcessSpec, SupervisorPlan

PROXY_STAGE, AGENT_STAGE, DCS_STAGE = 0, 1, 2


def _format_version(version: object) -> str:
    return ".".join(str(part) for part in version) if isinstance(version, tuple) else str(version)


def find_servers(private_copy_dir: Path, os_user: str | None) -> tuple[ServerProgram, ServerProgram]:
    """PostgreSQL and etcd; raises ConfigurationError or EnvironmentFault with the fix.

    One after the other: each may be copied and then tried, and a program that is forked for the one while the other is
    being copied keeps that file open for writing, so that it cannot be executed ("text file busy").
    """
    return find_postgresql(private_copy_dir, os_user), find_etcd(private_copy_dir, os_user)


def find_postgresql(private_copy_dir: Path, os_user: str | None) -> ServerProgram:
    """The PostgreSQL to use; raises ConfigurationError or EnvironmentFault with the fix."""
    from holdfast.postgres.installation import find_installation

    installation = find_installation(None, private_copy_dir, os_user)
    return ServerProgram(_format_version(installation.version), installation.source, str(installation.bin_dir))


def find_etcd(private_copy_dir: Path, os_user: str | None) -> ServerProgram:
    """The etcd to use; raises ConfigurationError or EnvironmentFault with the fix."""
    from holdfast.sandbox.etcd_installation import find_etcd as find

    installation = find(os_user=os_user, copy_dir=private_copy_dir)
    return ServerProgram(_format_version(installation.version), installation.source, str(installation.path))


def make_plan(layout: ClusterLayout, file: ClusterFile, timeouts: LocalTimeouts) -> SupervisorPlan:
    """What has to run: the store, an agent for each node (the first creates the cluster), the proxy."""
    agents = [build_agent_spec(layout, file, name, timeouts) for name in file.nodes]
    if file.witness is not None:
        agents.append(build_witness_spec(layout, file.witness, timeouts))
    dcs = build_etcd_spec(file, layout.etcd_data, layout.etcd_log)
    return build_plan((dcs, *agents, build_proxy_spec(layout, file, PROXY_NAME, timeouts)), timeouts)


def build_plan(processes: tuple[ProcessSpec, ...], timeouts: LocalTimeouts) -> SupervisorPlan:
    """A supervisor's plan for these processes."""
    return SupervisorPlan(
        processes=processes,
        restart_min_ms=timeouts.min_restart_delay_ms,
        restart_max_ms=timeouts.max_restart_delay_ms,
        postgres_stop_ms=timeouts.local_stop_timeout_ms,
    )


def _get_stagger_ms(file: ClusterFile, timeouts: LocalTimeouts) -> int:
    """What others wait for, the first data directory, is made sooner if they do not load at the same time."""
    return 0 if file.complete else timeouts.local_stagger_ms


def build_agent_spec(layout: ClusterLayout, file: ClusterFile, name: str, timeouts: LocalTimeouts) -> ProcessSpec:
    """A node's agent; the first one's creates the cluster."""
    is_first = name == file.nodes[0]
    return ProcessSpec(
        name,
        _build_command("agent", "--config", str(layout.node_config(name))),
        extra=("--bootstrap",) if is_first and not file.complete else (),
        log_file=str(layout.agent_log(name)),
        stage=AGENT_STAGE,
        stop_ms=timeouts.local_stop_timeout_ms,
        data_dir=str(layout.data_dir(name)),
        delay_ms=0 if is_first else _get_stagger_ms(file, timeouts),
    )


def build_witness_spec(layout: ClusterLayout, name: str, timeouts: LocalTimeouts) -> ProcessSpec:
    """The witness."""
    return ProcessSpec(
        name,
        _build_command("witness", "--config", str(layout.node_config(name))),
        log_file=str(layout.agent_log(name)),
        stage=AGENT_STAGE,
        stop_ms=timeouts.local_stop_timeout_ms,
    )


def build_proxy_spec(layout: ClusterLayout, file: ClusterFile, name: str, timeouts: LocalTimeouts) -> ProcessSpec:
    """A proxy."""
    return ProcessSpec(
        name,
        _build_command("proxy", "--config", str(layout.proxy_config(name)), "--take-over"),  # also from one by hand
        log_file=str(layout.proxy_log if name == PROXY_NAME else layout.node(name) / "proxy.log"),
        stage=PROXY_STAGE,
        stop_ms=timeouts.local_stop_timeout_ms,
        # Nobody needs it before the first standby is there.
        delay_ms=3 * _get_stagger_ms(file, timeouts),
    )


def _build_command(*arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", "holdfast.cli", *arguments)


def build_etcd_spec(
    file: ClusterFile, data_dir: Path, log_file: Path, name: str = "etcd", extra_arguments: tuple[str, ...] = ()
) -> ProcessSpec:
    """A member of the store; ``extra_arguments`` come last and win."""
    from holdfast.sandbox.etcd_installation import EtcdInstallation
    from holdfast.sandbox.etcd_server import PrivateEtcd

    server = PrivateEtcd(
        EtcdInstallation(Path(file.etcd.path), file.etcd.version, file.etcd.source),
        data_dir,
        file.ports.etcd_client,
        file.ports.etcd_peer,
        log_file,
        file.os_user,
        extra_arguments=extra_arguments,
    )
    return ProcessSpec(
        name,
        tuple(server.build_command()),
        log_file=str(log_file),
        stage=DCS_STAGE,
        stop_ms=Timeouts().etcd_stop_timeout_ms,
        user=file.os_user if os.geteuid() == 0 else None,
        may_kill=False,
        # Settings of somebody's etcdctl are not ours.
        excluded_env_prefix="ETCD_",
    )
