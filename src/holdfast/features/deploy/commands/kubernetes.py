"""The hidden ``holdfast kubernetes``, which only the Helm chart runs."""

import json
import os
import tempfile
from contextlib import aclosing
from pathlib import Path

import click

from holdfast.cli.cluster_lookup import read_config, run_with_cluster
from holdfast.cli.exit_status import run_async
from holdfast.cli.output import StepPrinter, echo
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.features.deploy.timeouts import KubernetesTimeouts
from holdfast.system.file_status import path_exists

_DEFAULT_HBA = ["hostssl all all all scram-sha-256"]
_OWN_SETTINGS = Path("/tmp/agent.toml")
"""The pod's copy of the agent's file. An upgrade changes the original, which may then need another image or volume."""


@click.group(hidden=True)
def kubernetes() -> None:
    """Run a step of the Helm chart."""


@kubernetes.command()
def prepare() -> None:
    """Check the values, create the Secrets, and remove surplus members."""
    from holdfast.api.client import ClusterClient
    from holdfast.features.deploy.kubernetes.api_server import ApiServer
    from holdfast.features.deploy.kubernetes.jobs import ReleaseJobs, check_values
    from holdfast.features.deploy.kubernetes.pods import CONFIG_DIRECTORY, read_release

    release = read_release()
    check_values(release, {path.name: read_config(path) for path in CONFIG_DIRECTORY.glob("*.toml")})

    async def run(cluster: ClusterClient) -> None:
        async with aclosing(ApiServer(release.namespace)) as api:
            jobs = ReleaseJobs(release, api, cluster, StepPrinter())
            if os.environ.get("HAS_DB_IMAGE") == "true":
                await jobs.check_image()
            await jobs.prepare()

    run_with_cluster(run, discover=False)


@kubernetes.command()
@click.pass_context
def apply(ctx: click.Context) -> None:
    """Update the volumes, the members and the pods, and run `holdfast apply`."""
    from holdfast.api.agent_client import AgentUnavailableError
    from holdfast.system.waiting import Wait

    # On a saturated host, any request can time out. A repetition resumes where the last attempt stopped.
    transient = DcsUnavailableError, AgentUnavailableError

    def try_apply() -> bool:
        try:
            _apply_release(ctx)
        except HoldfastError as error:
            if not (isinstance(error, transient) or isinstance(error.__cause__, transient)):
                raise
            echo(f"waiting for the cluster ({error})", err=True)
            return False
        return True

    Wait(None, poll_s=KubernetesTimeouts.poll_interval_s).until_sync(try_apply)


def _apply_release(ctx: click.Context) -> None:
    from holdfast.api.client import ClusterClient
    from holdfast.cluster.cluster_config import read_config as read_cluster_config
    from holdfast.features.deploy.commands.apply import apply as apply_file
    from holdfast.features.deploy.kubernetes.api_server import ApiServer
    from holdfast.features.deploy.kubernetes.jobs import ReleaseJobs
    from holdfast.features.deploy.kubernetes.pods import read_release

    release = read_release()
    declaration = dict(release.declaration)
    progress = StepPrinter()

    async def find_primary(cluster: ClusterClient) -> str | None:
        async with aclosing(ApiServer(release.namespace)) as api:
            await ReleaseJobs(release, api, cluster, progress).wait_for_cluster()
        await cluster.discover()
        if not (await read_cluster_config(cluster)).config.hba:  # the default must not widen restored rules
            declaration.setdefault("hba", _DEFAULT_HBA)
        return await cluster.find_serving_primary()

    async def update_pods(cluster: ClusterClient) -> None:
        async with aclosing(ApiServer(release.namespace)) as api:
            await ReleaseJobs(release, api, cluster, progress).update_pods()

    primary = run_with_cluster(find_primary, discover=False)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "values.json")
        path.write_text(json.dumps(declaration))
        # A pod may need the new values to become ready, and the values may need the new pods.
        if primary is not None:
            try:
                _invoke(ctx, apply_file, str(path))
            except HoldfastError as error:
                progress(f"could not apply the values yet, so the pods are updated first: {error}")
        run_with_cluster(update_pods, discover=False)
        _invoke(ctx, apply_file, str(path), "--restart")


@kubernetes.command()
@click.pass_context
def bootstrap(ctx: click.Context) -> None:
    """Restore a backup, or ask the agent to create the cluster, if that is this pod's task."""
    from holdfast.agent.bootstrap_request import REQUEST_FILE
    from holdfast.core.config.settings import NodeSettings, parse_settings
    from holdfast.core.config.toml_writer import to_toml
    from holdfast.features.backup.commands.restore import restore
    from holdfast.features.backup.settings import BackupSettings
    from holdfast.features.deploy.kubernetes.pods import CONFIG_DIRECTORY, may_create_database, read_release
    from holdfast.features.deploy.kubernetes.rules import plan_restore_source
    from holdfast.system.files import make_directory, write_durably

    path = CONFIG_DIRECTORY / "agent.toml"
    settings = parse_settings(read_config(path), NodeSettings, str(path), os.environ)
    if not path_exists(_OWN_SETTINGS):
        write_durably(_OWN_SETTINGS, read_config(path), None)
    if not run_with_cluster(lambda cluster: may_create_database(settings, cluster, StepPrinter()), discover=False):
        return
    release = read_release()
    if release.restore_source:
        source = _OWN_SETTINGS.with_name("restore.toml")
        restoring = settings.model_copy(update={"backup": plan_restore_source(release, settings.get(BackupSettings))})
        write_durably(source, to_toml(restoring, "The source of the restore"), None)
        _invoke(ctx, restore, "--in-pod", f"--config={path}", f"--from={source}", *release.restore_options)
    else:
        make_directory(settings.node.state_dir, None)
        write_durably(settings.node.state_dir / REQUEST_FILE, "", None)


@kubernetes.command()
def etcd() -> None:
    """Run this pod's etcd member, after replacing it if its volume is new."""
    from holdfast.core.config.settings import parse_client_settings
    from holdfast.features.deploy.kubernetes.pods import CONFIG_DIRECTORY, prepare_etcd
    from holdfast.system.logging_setup import configure_process_logs

    path = CONFIG_DIRECTORY / "holdfast.toml"
    settings = parse_client_settings(read_config(path), path)
    configure_process_logs()
    os.execvpe("etcd", ["etcd"], run_async(prepare_etcd(settings.cluster.name, settings.dcs, os.environ)))


def _invoke(parent: click.Context, command: click.Command, *arguments: str) -> None:
    with command.make_context(command.name, list(arguments), parent) as context:
        command.invoke(context)
