"""Compose one agent, or one witness, and let it live until SIGTERM or SIGINT."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Coroutine
from functools import partial

import structlog

from holdfast.model.errors import ConfigurationError, HoldfastError
from holdfast.model.keys import Keys
from holdfast.model.settings import ApiSettings, NodeSettings, WitnessSettings
from holdfast.node.advice import IndexAdvice
from holdfast.node.agent import Agent
from holdfast.node.api import Api
from holdfast.node.crashes import CrashReporter
from holdfast.node.deadlocks import DeadlockWatch
from holdfast.node.durability import DurabilityMonitor
from holdfast.node.health import HealthChecker
from holdfast.node.outcome import Outcomes
from holdfast.node.overruns import ClassLimits
from holdfast.node.parts import Parts
from holdfast.node.promise import Names, PromiseFile
from holdfast.node.reach import HttpReach, SqlReach
from holdfast.node.roles import RoleKeeper
from holdfast.node.upkeep import UpkeepService
from holdfast.node.warming import WarmUp
from holdfast.node.witness import Witness
from holdfast.postgres.accounting import read_accounts
from holdfast.postgres.capture.keep import read_captures
from holdfast.postgres.installation import find_installation
from holdfast.postgres.layout import Layout
from holdfast.postgres.server import Server
from holdfast.runtime.http import read_token_file
from holdfast.store.contract import Store
from holdfast.store.journal import Journal

log = structlog.get_logger(__name__)


async def run_node(settings: NodeSettings, store: Store, *, bootstrap: bool) -> None:
    """Run the agent of one node. Raises ConfigurationError and EnvironmentFault with a message for people.

    ``bootstrap`` lets this node create the cluster if there is none; it never creates a second one.
    """
    token = read_token_file(settings.api.token_file, "api.token_file")
    name = settings.node.name
    server, version = _create_server(settings)
    parts = Parts(
        server=server,
        store=store,
        peers=HttpReach(settings.timeouts, token, store.clock.saw),
        sessions=SqlReach(settings.postgres.replication_password_file),
        promise=PromiseFile(settings.node.state_dir, server.disk, settings.timeouts.statement_ms),
        journal=Journal(store, settings.node.name, settings.timeouts),
        names=Names(),
        gate=server,
    )
    agent = Agent(settings, parts, bootstrap=bootstrap)
    await agent.prepare()
    log.info("agent.started", node=settings.node.name, postgresql=version)
    accounts = partial(read_accounts, settings.node.state_dir)
    keys = Keys(settings.cluster.name)
    captures = partial(read_captures, server.captures_dir, name)
    outcomes = Outcomes(settings.node.name, server, store, keys, settings.timeouts, accounts, token)
    control = agent.control
    advice = IndexAdvice(server, parts.journal, settings.timeouts, agent.serves_writes, lambda: control.epoch)
    limits = ClassLimits(
        server, parts.journal, settings.timeouts, agent.keeps_limits, control.policy, lambda: control.epoch,
        advice.stopped,
    )  # fmt: skip
    deadlocks = DeadlockWatch(server, parts.journal, settings.timeouts, agent.serves_writes, lambda: control.epoch)
    roles = RoleKeeper(server, parts.journal, settings.timeouts, control.leads, lambda: control.epoch)
    crashes = CrashReporter(name, server.crashes, store, keys, parts.journal, lambda: control.epoch)
    upkeep = UpkeepService(
        server.upkeep, parts.journal, agent.findings, settings.timeouts, agent.serves_writes, lambda: control.epoch
    )
    reach = HttpReach(settings.timeouts, token)
    warm_up = WarmUp(
        name, server.caches, reach, parts.journal, settings.timeouts, control, agent.serves_writes, agent.serves_reads
    )
    health = HealthChecker(settings, agent, store, server.sample_health)
    durability = DurabilityMonitor(server.durability, agent, parts.journal, settings.timeouts)
    agent.cache = lambda: warm_up.report
    try:
        sample = server.commit_waits.sample
        told = accounts, outcomes, captures, store.clock.stamp, _read_other_token(settings.api)
        api = Api(settings.api, token, agent, *told, lambda: warm_up.hot, events=parts.journal.counts, progress=sample)
        services = limits, advice, deadlocks, roles, upkeep, warm_up, health, crashes, durability
        await _live(agent, api, *(service.run for service in services))
    finally:
        await outcomes.close()


def _create_server(settings: NodeSettings) -> tuple[Server, str]:
    """Create the state directory, and return the node's server with its PostgreSQL version."""
    try:
        settings.node.state_dir.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"node.state_dir: {settings.node.state_dir} cannot be made ({error.strerror}): choose another directory"
        ) from error
    name, state_dir, postgres = settings.node.name, settings.node.state_dir, settings.postgres
    major = Layout(postgres.data_dir, postgres.socket_dir, None).major_version()
    installation = find_installation(postgres.bin_dir, state_dir / "postgresql", postgres.os_user, major)
    server = Server(postgres, name, installation, settings.timeouts, state_dir, settings.capture)
    return server, ".".join(map(str, installation.version))


async def run_witness(settings: WitnessSettings, store: Store) -> None:
    """Run a witness. Raises ConfigurationError and EnvironmentFault with a message for people."""
    token = read_token_file(settings.api.token_file, "api.token_file")
    journal = Journal(store, settings.witness.name, settings.timeouts)
    reach = HttpReach(settings.timeouts, token, store.clock.saw)
    sessions = SqlReach(settings.witness.replication_password_file)
    witness = Witness(settings, store, reach, sessions, journal)
    log.info("witness.started", name=settings.witness.name)
    read_token = _read_other_token(settings.api)
    api = Api(settings.api, token, witness, moment=store.clock.stamp, read_token=read_token, events=journal.counts)
    await _live(witness, api, HealthChecker(settings, witness, store).run)


async def _live(voter: Agent | Witness, api: Api, *beside: Callable[[], Coroutine[object, object, None]]) -> None:
    """Run the voter until it ends, with the optional services ``beside``, which are restarted if they fail."""
    await api.start()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, voter.stop)
    try:
        async with asyncio.TaskGroup() as group:
            helpers = [group.create_task(voter.services.run(work)) for work in beside]
            try:
                await voter.run()
            finally:
                for helper in helpers:
                    helper.cancel()
    except ExceptionGroup as group:
        told = _told(group)
        if told is None:
            raise
        raise told from group
    finally:
        await api.stop()


def _told(group: BaseExceptionGroup[BaseException]) -> HoldfastError | None:
    """What can be said to a person of a group of errors: the first one raised on purpose."""
    for error in group.exceptions:
        found = _told(error) if isinstance(error, BaseExceptionGroup) else error
        if isinstance(found, HoldfastError):
            return found
    return None


def _read_other_token(api: ApiSettings) -> str | None:
    return None if api.read_token_file is None else read_token_file(api.read_token_file, "api.read_token_file")
