"""Discovery of PostgreSQL and etcd, and the supervisor's plan for running a sandbox."""

import os
import sys
from pathlib import Path

from holdfast_lab.sandbox.layout import ETCD_NAME, LOOPBACK, PROXY_NAME, ClusterFile, ClusterLayout, ServerProgram
from holdfast_lab.sandbox.supervisor_plan import ProcessSpec, SupervisorPlan
from holdfast_lab.timeouts import LocalTimeouts

PROXY_STAGE = 0
AGENT_STAGE = 1
DCS_STAGE = 2


def _format_version(version: object) -> str:
    return ".".join(str(part) for part in version) if isinstance(version, tuple) else str(version)


def find_servers(
    private_copy_dir: Path, os_user: str | None, major: int | None = None
) -> tuple[ServerProgram, ServerProgram]:
    """Find PostgreSQL and etcd. Raises `ConfigurationError` or `HostEnvironmentError`.

    The searches must not run concurrently. Each may copy a program and run it, and a child forked during the other's
    copy would keep that file open for writing, so that executing it fails with "text file busy".
    """
    return find_postgresql(private_copy_dir, os_user, major), find_etcd(private_copy_dir, os_user)


def find_postgresql(private_copy_dir: Path, os_user: str | None, major: int | None = None) -> ServerProgram:
    from holdfast.postgres.installation import find_installation

    installation = find_installation(None, private_copy_dir, os_user, major)
    return ServerProgram(_format_version(installation.version), installation.source, str(installation.bin_dir))


def find_etcd(private_copy_dir: Path, os_user: str | None) -> ServerProgram:
    from holdfast_lab.sandbox.etcd_installation import find_etcd as find

    installation = find(os_user=os_user, copy_dir=private_copy_dir)
    return ServerProgram(_format_version(installation.version), installation.source, str(installation.path))


def make_plan(layout: ClusterLayout, file: ClusterFile, timeouts: LocalTimeouts) -> SupervisorPlan:
    agents = [build_agent_spec(layout, file, name, timeouts) for name in file.nodes]
    if file.witness is not None:
        agents.append(build_witness_spec(layout, file.witness, timeouts))
    dcs = build_etcd_spec(
        file, layout.etcd_data, layout.etcd_log, extra_arguments=build_etcd_tls_arguments(layout, file)
    )
    return build_plan((dcs, *agents, build_proxy_spec(layout, file, PROXY_NAME, timeouts)), timeouts)


def build_etcd_tls_arguments(layout: ClusterLayout, file: ClusterFile) -> tuple[str, ...]:
    """Return the arguments that make etcd require TLS and client certificates, because other users can reach it."""
    tls = layout.tls_settings(ETCD_NAME)
    client = f"https://{LOOPBACK}:{file.ports.etcd_client}"
    peer = f"https://{LOOPBACK}:{file.ports.etcd_peer}"
    files = {"cert-file": tls.cert_file, "key-file": tls.key_file, "trusted-ca-file": tls.ca_file}
    return (
        *(f"--{option}={client}" for option in ("listen-client-urls", "advertise-client-urls")),
        *(f"--{option}={peer}" for option in ("listen-peer-urls", "initial-advertise-peer-urls")),
        f"--initial-cluster=holdfast={peer}",
        *(f"--{prefix}{option}={path}" for prefix in ("", "peer-") for option, path in files.items()),
        "--client-cert-auth",
        "--peer-client-cert-auth",
    )


def build_plan(processes: tuple[ProcessSpec, ...], timeouts: LocalTimeouts) -> SupervisorPlan:
    return SupervisorPlan(
        processes=processes,
        restart_min_ms=timeouts.min_restart_delay_ms,
        restart_max_ms=timeouts.max_restart_delay_ms,
        postgres_stop_ms=timeouts.local_stop_timeout_ms,
    )


def _get_stagger_ms(file: ClusterFile, timeouts: LocalTimeouts) -> int:
    """Return the start delay that leaves the CPU to the first node's initdb, for which all others wait."""
    return 0 if file.complete else timeouts.local_stagger_ms


def build_agent_spec(layout: ClusterLayout, file: ClusterFile, name: str, timeouts: LocalTimeouts) -> ProcessSpec:
    """Return the specification of an agent. The first node's agent bootstraps the cluster."""
    is_first = name == file.nodes[0]
    return ProcessSpec(
        name,
        _build_command("run", "agent", "--config", str(layout.node_config(name))),
        extra=("--bootstrap",) if is_first and not file.complete else (),
        log_file=str(layout.agent_log(name)),
        stage=AGENT_STAGE,
        stop_ms=timeouts.local_stop_timeout_ms,
        data_dir=str(layout.data_dir(name)),
        delay_ms=0 if is_first else _get_stagger_ms(file, timeouts),
    )


def build_witness_spec(layout: ClusterLayout, name: str, timeouts: LocalTimeouts) -> ProcessSpec:
    return ProcessSpec(
        name,
        _build_command("run", "witness", "--config", str(layout.node_config(name))),
        log_file=str(layout.agent_log(name)),
        stage=AGENT_STAGE,
        stop_ms=timeouts.local_stop_timeout_ms,
    )


def build_proxy_spec(layout: ClusterLayout, file: ClusterFile, name: str, timeouts: LocalTimeouts) -> ProcessSpec:
    return ProcessSpec(
        name,
        _build_command("run", "proxy", "--config", str(layout.proxy_config(name))),
        log_file=str(layout.proxy_log),
        stage=PROXY_STAGE,
        stop_ms=timeouts.local_stop_timeout_ms,
        # The proxy is not needed until the first standby is up.
        delay_ms=3 * _get_stagger_ms(file, timeouts),
    )


def _build_command(*arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", "holdfast.cli", *arguments)


def build_etcd_spec(
    file: ClusterFile, data_dir: Path, log_file: Path, name: str = "etcd", extra_arguments: tuple[str, ...] = ()
) -> ProcessSpec:
    """Return the specification of an etcd member. ``extra_arguments`` override the defaults."""
    from holdfast_lab.sandbox.etcd_installation import EtcdInstallation
    from holdfast_lab.sandbox.etcd_server import PrivateEtcd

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
        stop_ms=LocalTimeouts().etcd_stop_timeout_ms,
        user=file.os_user if os.geteuid() == 0 else None,
        may_kill=False,
        # etcd would interpret variables that are meant for etcdctl.
        excluded_env_prefix="ETCD_",
    )
