"""Starting a new or existing sandbox, with cleanup if the start fails."""

import os
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from pydantic import JsonValue

from holdfast.core.config.settings import PoolMode
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.system.file_status import path_exists
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.cluster import LocalCluster, StartupProgressCallback
from holdfast_lab.sandbox.companion import ensure_running, wait_for_companions
from holdfast_lab.sandbox.diagnostics import ClusterStartupError
from holdfast_lab.sandbox.layout import ClusterLayout, remove_cluster
from holdfast_lab.sandbox.ports import is_port_free
from holdfast_lab.sandbox.servers import find_etcd, find_postgresql
from holdfast_lab.sandbox.upgrade import inherit_ports

DEFAULT_NODES = 3
DEFAULT_NODES_WITH_WITNESS = 2


async def bring_up(
    directory: Path,
    *,
    nodes: int | None,
    port: int | None,
    progress: StartupProgressCallback,
    witness: bool = False,
    tls: bool = False,
) -> tuple[LocalCluster, bool]:
    """Start the cluster in a directory, creating it if necessary. Return it, and whether it had to be started.

    On `ConfigurationError` or `HostEnvironmentError`, a new directory is removed. The exception is a cluster that
    accepts writes but lacks a node: it raises `ClusterStartupError` and keeps running.
    """
    layout = ClusterLayout.from_directory(directory)
    is_new = not layout.exists()
    if is_new:
        default = DEFAULT_NODES_WITH_WITNESS if witness else DEFAULT_NODES
        count = default if nodes is None else nodes
        cluster = LocalCluster.create(directory, nodes=count, port=port, witness=witness, tls=tls)
        report_components(cluster, progress)
    else:
        if tls and not layout.load().tls:
            raise ConfigurationError(
                f"--tls: the cluster in {layout.root} was created without TLS; omit --tls, or use another --dir"
            )
        inherit_ports(layout)
        cluster = _reopen(layout, nodes, port, witness)
        for companion in layout.list_companions():  # it may be serving the clients
            progress(f"starting the cluster in {companion.root}")
            ensure_running(LocalCluster.open(companion.root))
        if cluster.read_supervisor_state().is_alive:
            await cluster.wait_until_serving(progress)
            await _wait_for_nodes(cluster, progress)
            return cluster, False
    try:
        cluster.start(remove_unless_detached=is_new)
        await cluster.wait_until_serving(progress)
        await cluster.wait_until_proxy_ready()
        cluster.detach()
    except BaseException as error:
        await cluster.stop()
        await cluster.close()
        if is_new:
            preserved_error = _preserve_log(error)
            remove_cluster(layout)
            if preserved_error is not None:
                raise preserved_error from error
        raise
    await _wait_for_nodes(cluster, progress)
    return cluster, True


async def _wait_for_nodes(cluster: LocalCluster, progress: StartupProgressCallback) -> None:
    try:
        await cluster.wait_until_joined(progress)
        await wait_for_companions(cluster, progress)
    except BaseException:
        await cluster.close()
        raise


def _preserve_log(error: BaseException) -> ClusterStartupError | None:
    """Copy the log that a startup error names out of the directory, and return an error that names the copy."""
    if not isinstance(error, ClusterStartupError):
        return None
    try:
        with tempfile.NamedTemporaryFile(prefix="holdfast-error-", suffix=".log", delete=False) as copy:
            copy.write(error.problem.log_file.read_bytes())
    except OSError:
        return None
    return ClusterStartupError(replace(error.problem, log_file=Path(copy.name)))


def report_components(cluster: LocalCluster, progress: StartupProgressCallback) -> None:
    file = cluster.file
    progress(f"PostgreSQL {file.postgresql.version} ({file.postgresql.source}: {file.postgresql.path})")
    progress(f"etcd {file.etcd.version} ({file.etcd.source}: {file.etcd.path})")
    user = file.os_user or prerequisites.get_current_user()
    progress(f"{len(cluster.nodes)} nodes as user {user} in {cluster.layout.root}")


def _reopen(layout: ClusterLayout, nodes: int | None, port: int | None, witness: bool) -> LocalCluster:
    """Open an existing cluster, check the options against it, and locate server programs that have moved."""
    file = layout.load()
    if path_exists(layout.restore_marker):
        raise ConfigurationError(f"--dir {layout.root}: the restore has not finished; wait for it, or run it again")
    if witness and file.witness is None:
        raise ConfigurationError(
            f"--witness: the cluster in {layout.root} was created without one; omit --witness, or use another --dir"
        )
    if nodes is not None and nodes != len(file.nodes):
        raise ConfigurationError(
            f"--nodes {nodes}: the cluster in {layout.root} has {len(file.nodes)}; omit --nodes, or use another --dir"
        )
    cluster = LocalCluster(layout, file)
    if cluster.read_supervisor_state().is_alive:
        if port not in (None, file.ports.write):
            raise ConfigurationError(f"--port {port}: the cluster runs on port {file.ports.write}; stop it first")
        return cluster
    if (os.geteuid() == 0) != (file.os_user is not None):
        creator = "root" if file.os_user else "an ordinary user"
        raise ConfigurationError(f"--dir {layout.root}: the cluster was created by {creator}; start it as that user")
    if port is not None and port != file.ports.write:
        if not is_port_free(port):
            raise HostEnvironmentError(f"--port {port}: the port is in use or not allowed; choose another")
        read = file.ports.read if port == file.ports.read - 1 or not is_port_free(port + 1) else port + 1
        file = replace(file, ports=replace(file.ports, write=port, read=read))
    if not Path(file.postgresql.path, "postgres").exists():
        major = file.postgresql.version.split(".")[0]
        program = find_postgresql(prerequisites.get_private_copy_dir(layout), file.os_user, int(major))
        if program.version.split(".")[0] != major:
            raise HostEnvironmentError(
                f"the data in {layout.root} requires PostgreSQL {file.postgresql.version}, which is no longer in "
                f"{file.postgresql.path}; found {program.version} in {program.path}: "
                "set HOLDFAST_PG_BINDIR to the required version"
            )
        file = replace(file, postgresql=program)
    if not Path(file.etcd.path).exists():
        file = replace(file, etcd=find_etcd(prerequisites.get_private_copy_dir(layout), file.os_user))
    return LocalCluster(layout, file)


@asynccontextmanager
async def temporary_cluster(
    *,
    nodes: int,
    progress: StartupProgressCallback,
    directory: Path | None = None,
    parameters: dict[str, str] | None = None,
    on_primary_ready: Callable[[], None] | None = None,
    tls: bool = False,
    backup: Mapping[str, JsonValue] | None = None,
    with_proxy: bool = True,
    major: int | None = None,
    witness: bool = False,
    pool_mode: PoolMode = "session",
) -> AsyncIterator[LocalCluster]:
    """Yield a running cluster, then remove its processes and files unless `LocalCluster.detach` was called.

    The supervisor also cleans up if this process is killed. For ``on_primary_ready``, see
    `LocalCluster.wait_until_serving`.
    """
    os_user = prerequisites.find_server_user()
    root = directory or prerequisites.make_temporary_root(nodes, os_user)
    layout = ClusterLayout.from_directory(root)
    try:
        cluster = LocalCluster.create(
            root,
            nodes=nodes,
            temporary=True,
            parameters=parameters,
            tls=tls,
            backup=backup,
            major=major,
            witness=witness,
        )
    except BaseException:
        if directory is None:
            remove_cluster(layout)
        raise
    try:
        report_components(cluster, progress)
        cluster.with_proxy = with_proxy
        cluster.file = replace(cluster.file, pool_mode=pool_mode)
        cluster.start(remove_unless_detached=True)
        await cluster.wait_until_serving(progress, on_primary_ready)
        if with_proxy:
            await cluster.wait_until_proxy_ready()
        yield cluster
    finally:
        if not cluster.detached:
            await cluster.stop()
            remove_cluster(layout)
        await cluster.close()
