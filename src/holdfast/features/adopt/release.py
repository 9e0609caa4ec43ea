"""The plan that turns one node into a plain PostgreSQL server, which keeps running and replicating."""

import asyncio
import contextlib
import shutil
from functools import partial
from pathlib import Path
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.agent.config_service import COPY_FILE
from holdfast.agent.persistent_state import RELEASED_FILE, STATE_FILE
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.interface import Dcs
from holdfast.features.adopt import files
from holdfast.features.adopt.adopt import open_state_store
from holdfast.features.adopt.queries import RunningServer, wait_until
from holdfast.features.adopt.types import Plan, ServerFacts
from holdfast.ha.durability import is_async
from holdfast.postgres.config import (
    CONF_FILE,
    KNOWN_ADDRESS_MARKER,
    PEER_RULE,
    REPLICATION_ROLE,
    SCRAM_RULE,
    SLOT_PREFIX,
    parse_upstream,
    read_settings,
)
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.logical_slots import list_marked
from holdfast.postgres.session import APPLICATION_NAME
from holdfast.postgres.unexpected_promotion import clear_record
from holdfast.postgres.wal.retention import AGENT_SLOTS
from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably, write_durably

_REVERTED: Final = frozenset(
    {"restart_after_crash", "restore_command", "lc_messages", "wal_retrieve_retry_interval", "wal_receiver_timeout"}
    | {
        "logging_collector",
        "log_directory",
        "log_destination",
        "log_filename",
        "log_rotation_size",
        "log_rotation_age",
        "log_file_mode",
        "wal_receiver_status_interval",
    }
)
"""Settings that only serve the agent. They return to the values in ``postgresql.conf``, or to the defaults."""
_FILE_SETTINGS: Final = ("ssl_cert_file", "ssl_key_file", "ssl_ca_file")
_FILE_OPTIONS: Final = ("passfile", "sslrootcert")
_TITLE: Final = "Added by holdfast cluster release."


async def plan_release(settings: NodeSettings, server: RunningServer, dcs: Dcs) -> Plan:
    """Return the remaining changes for this node, without making any. Raises `HoldfastError` and OSError."""
    facts = await server.read_facts()
    layout = server.instance.layout
    state_dir = settings.node.state_dir
    plan = Plan(settings.node.name, "standby" if facts.is_standby else "primary")
    plan.next_step = (
        "Release the other nodes, point the clients at the primary, and enable a service that starts PostgreSQL."
    )
    managed = dict(read_settings(layout.data_dir / CONF_FILE))
    if not managed:
        plan.notes.append("Holdfast does not manage this server")
        return plan
    open_state_store(settings, server.instance)  # rejects the state of another cluster
    plan.refusals += await _check_cluster(settings, facts, dcs)
    mark = partial(asyncio.to_thread, _mark_released, state_dir)
    plan.add(f"mark {state_dir} as released, so that the agent refuses to start", mark)
    disarm = partial(server.instance.lease_watchdog.disarm, settings.timeouts.agent_statement_timeout_ms)
    plan.add("stop the lease watchdog, if it is running", disarm)
    plain, copies = _build_plain_settings(managed, layout)
    copied = "".join(f"; copy {source} to {target}" for target, source in copies.items())
    plan.add(
        f"move the settings of {CONF_FILE} into postgresql.conf{copied}; reload",
        partial(_apply_settings, server, plain, copies),
    )
    plan.overrides.append(f"{', '.join(sorted(_REVERTED))} return to the values in postgresql.conf, or the defaults")
    if not facts.is_standby and (names := facts.get_value("synchronous_standby_names")):
        plan.overrides.append(f"synchronous_standby_names: {names!r} becomes '', so replication is asynchronous")
    own = [slot.name for slot in facts.slots if slot.name.startswith(SLOT_PREFIX) and not slot.is_active]
    if unused := [name for name in own if facts.is_standby or name in AGENT_SLOTS]:
        drop = partial(server.drop_unused_slots, unused)
        plan.add(f"drop replication slots {', '.join(unused)}, which only the agent advances", drop)
    if facts.is_standby and (logical := list_marked(layout)):
        drop_copies = partial(server.drop_copied_slots, logical)
        plan.add(f"drop the copies of logical slots {', '.join(logical)}, which only the agent advances", drop_copies)
        plan.notes.append("hot_standby_feedback remains on: turn it off in postgresql.conf unless queries need it")
    plan.notes += [f"replication slot {name} is kept for a standby that is down" for name in own if name not in unused]
    plan.add(
        "move the rule for role postgres on the Unix socket to the end of pg_hba.conf; reload",
        partial(_restore_local_authentication, server),
    )
    plan.add(f"remove {CONF_FILE} and the node's identity", partial(asyncio.to_thread, _remove_files, layout))
    plan.notes.append(
        f"the other HBA rules, schema holdfast and role {REPLICATION_ROLE}, which the standbys use, are kept"
    )
    return plan


async def _check_cluster(settings: NodeSettings, facts: ServerFacts, dcs: Dcs) -> list[str]:
    keys = DcsKeys(settings.cluster.name)
    reasons = []
    has_agent = APPLICATION_NAME in facts.applications
    if (entry := await dcs.get(keys.cluster_state)) is not None:  # there is none during an adoption
        state = ClusterState.from_json(entry.value)
        stored = await dcs.get(keys.policy)
        if state.region is not None:
            reasons.append(f"the cluster is paired with region {state.region.peer}: run `holdfast region remove` first")
        elif state.leader is None or facts.is_standby == (state.leader.node == settings.node.name):
            reasons.append("a failover or a rejoin is unfinished: wait until `holdfast status` shows a healthy cluster")
        if has_agent and is_async(state.committed.quorum) and not state.has_sole_copy:
            reasons.append(
                "replication is asynchronous, so the primary is killed when its agent stops renewing the lease: run "
                "`holdfast config policy set durability=strict` before you pause the cluster"
            )
        if not (DEFAULT_POLICY if stored is None else Policy.from_json(stored.value)).paused:
            reasons.append("the cluster is not paused, so the agents would fail over: run `holdfast pause`")
    if has_agent:
        reasons.append("the agent is running: stop and disable it; in a paused cluster, PostgreSQL keeps running")
    if facts.is_standby and not facts.get_value("primary_conninfo"):
        reasons.append("the standby follows no primary: let its agent rejoin it first")
    return reasons


def _build_plain_settings(managed: dict[str, str], layout: InstanceLayout) -> tuple[dict[str, str], dict[Path, Path]]:
    """Return the settings to keep, and the source of each file that they need in the data directory."""
    copies: dict[Path, Path] = {}

    def relocate(name: str, source: object) -> str:
        target = layout.data_dir / f"{name}.released"
        copies[target] = layout.data_dir / str(source)
        return str(target)

    plain = {name: value for name, value in managed.items() if name not in _REVERTED}
    plain |= {
        name: relocate(name, plain[name])
        for name in _FILE_SETTINGS
        if Path(plain.get(name, "")).is_relative_to(layout.agent_dir)
    }
    if conninfo := plain.get("primary_conninfo"):
        options = conninfo_to_dict(conninfo)
        paths = {name: relocate(name, options[name]) for name in _FILE_OPTIONS if options.get(name)}
        if KNOWN_ADDRESS_MARKER in options:  # nothing would update the addresses
            options |= {"host": parse_upstream(options).host, "hostaddr": None, KNOWN_ADDRESS_MARKER: None}
        plain["primary_conninfo"] = make_conninfo("", **(options | paths))
    # Nothing would remove a failed standby from the quorum, or the barrier from a promoted standby.
    return {**plain, "synchronous_standby_names": ""}, copies


async def _apply_settings(server: RunningServer, plain: dict[str, str], copies: dict[Path, Path]) -> None:
    layout = server.instance.layout

    def write() -> None:
        for target, source in copies.items():
            write_durably(target, source.read_bytes(), layout.owner)
        path = layout.data_dir / "postgresql.conf"
        text = path.read_text(errors="surrogateescape")  # it can have any encoding
        text = text.partition(f"# {_TITLE}\n")[0].replace(f"include '{CONF_FILE}'\n", "")
        text += files.format_settings(_TITLE, plain)
        write_durably(path, text.encode(errors="surrogateescape"), layout.owner)

    async def is_applied() -> bool:
        query = "SELECT current_setting('synchronous_standby_names'), current_setting('primary_conninfo')"
        return await server.fetch(query) == [("", plain.get("primary_conninfo", ""))]

    await asyncio.to_thread(write)
    await server.fetch("SELECT pg_reload_conf()")
    await wait_until(is_applied, "PostgreSQL did not apply the settings: see its log and postgresql.auto.conf")


async def _restore_local_authentication(server: RunningServer) -> None:
    """Let the operator's rules, such as peer authentication, apply to role postgres again."""
    layout = server.instance.layout
    path = layout.data_dir / "pg_hba.conf"
    lines = [line for line in path.read_bytes().splitlines() if not line.startswith(b"# Written by Holdfast")]
    if lines[:1] in ([PEER_RULE.encode()], [SCRAM_RULE.encode()]):
        write_durably(path, b"\n".join([*lines[1:], lines[0], b""]), layout.owner)
    await server.fetch("SELECT pg_reload_conf()")


def _mark_released(state_dir: Path) -> None:
    state_dir.mkdir(parents=True, exist_ok=True)
    write_durably(state_dir / RELEASED_FILE, b"", None)
    remove_durably(state_dir / STATE_FILE)
    remove_durably(state_dir / COPY_FILE)


def _remove_files(layout: InstanceLayout) -> None:
    layout.remove_incarnation()
    clear_record(layout)
    remove_durably(layout.adoption_marker)
    backup_dir = files.get_backup_dir(layout)
    if path_exists(backup_dir):  # another adoption must not take these files for the current ones
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(backup_dir.with_suffix(".old"))
        backup_dir.rename(backup_dir.with_suffix(".old"))
    remove_durably(layout.data_dir / CONF_FILE)
