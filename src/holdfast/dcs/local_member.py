"""The etcd member that ``holdfast init`` has set up on this host.

etcd can join a cluster only with an empty data directory and the exact list of members, which is not known when the
host's files are written. The service therefore asks the other members before each start.
"""

import asyncio
import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import structlog

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import CommandTimeouts, Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, HostEnvironmentError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.system.account import act_as_author, confine
from holdfast.system.commands import run_command
from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably, write_durably
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

ENVIRONMENT_FILE = Path("/etc/holdfast/etcd.env")
UNIT = "holdfast-etcd"

# Files in etcd's data directory.
_DATA = "member"
_FORMER_DATA = "member.removed"
_FORCE_REQUEST = "force-new-cluster"
_NOT_A_MEMBER = "not-a-member"
"""Marker that keeps removed members from forming a second cluster while the current one is unreachable."""
_JOINED_ID = "joined-id"
_JOINED_EPOCH = "joined-forced-epoch"
"""The cluster's ``forced_epoch`` when the member joined. An etcd with a lower one belongs to hosts left out."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LocalMember:
    """The identity and the data directory of this host's etcd member."""

    name: str
    peer_url: str
    client_url: str
    data_dir: Path
    is_initial: bool
    """True if the host is one of those that create the etcd cluster."""

    @classmethod
    def from_environment(cls, variables: Mapping[str, str]) -> LocalMember:
        """Read etcd's own variables. Raises `ConfigurationError`."""
        try:
            return cls(
                name=variables["ETCD_NAME"],
                peer_url=variables["ETCD_INITIAL_ADVERTISE_PEER_URLS"],
                client_url=variables["ETCD_ADVERTISE_CLIENT_URLS"],
                data_dir=Path(variables["ETCD_DATA_DIR"]),
                is_initial="ETCD_INITIAL_CLUSTER" in variables,
            )
        except KeyError as error:
            raise ConfigurationError(f"{error.args[0]} is not set: {UNIT} reads it from {ENVIRONMENT_FILE}") from error

    @property
    def has_data(self) -> bool:
        return path_exists(self.data_dir / _DATA)

    @property
    def was_removed(self) -> bool:
        return path_exists(self.data_dir / _NOT_A_MEMBER)


def read_environment_file() -> dict[str, str]:
    """Return etcd's variables for its next start. Raises `OSError`."""
    with confine(ENVIRONMENT_FILE) as path:
        assignments = (line.strip().partition("=") for line in path.read_text(errors="replace").splitlines())
    return {name.strip(): value.strip(" \"'") for name, _, value in assignments if name.startswith("ETCD_")}


def find_process(client_url: str) -> psutil.Process | None:
    """Return the process of the member with this address, if it runs on this host as this user."""
    for pid in psutil.pids():
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            if process.name() == "etcd" and process.environ().get("ETCD_ADVERTISE_CLIENT_URLS") == client_url:
                return process
    return None


def find_local_member(settings: DcsSettings) -> LocalMember | None:
    """Return this host's member of the etcd in ``settings``, if it has one and this process may read its files."""
    if not settings.managed or not os.access(ENVIRONMENT_FILE, os.R_OK):
        return None
    local = LocalMember.from_environment(read_environment_file())
    is_member = local.has_data and not local.was_removed
    return local if is_member and local.client_url in settings.endpoints else None


async def restart_as_only_member(local: LocalMember) -> None:
    """Restart the member so that it removes all others and keeps its data. Raises `HostEnvironmentError`."""
    request = local.data_dir / _FORCE_REQUEST
    timeout_s = CommandTimeouts().local_start_timeout_ms / 1000
    try:
        with act_as_author(ENVIRONMENT_FILE):  # it names the directory
            write_durably(request, _read_boot_id(), None, 0o644)
        async with Wait(timeout_s):
            result = await run_command(("systemctl", "restart", UNIT), {}, timeout_s, Timeouts().kill_timeout_ms)
            if not result.ok:
                raise HostEnvironmentError(f"could not restart {UNIT} ({result.message}): run the command as root")
            await Wait(None).until(lambda: not path_exists(request))  # the new process removes it
    except OSError as error:
        reason = error.strerror or "timed out"
        raise HostEnvironmentError(f"could not restart etcd ({reason}): see `journalctl -u {UNIT}`") from error
    finally:
        with act_as_author(ENVIRONMENT_FILE), suppress(PermissionError):  # it could not be created either
            remove_durably(request)  # at a later start, it could split a healthy cluster


async def prepare_start(local: LocalMember, settings: DcsSettings, cluster: str) -> dict[str, str]:
    """Wait until this host is a member, and return additional environment variables for etcd.

    A member that has lost its data waits until it is replaced. Raises `HoldfastError` and `OSError`.
    """
    if _consume_force_request(local):
        log.warning("dcs.member_forced")
        return {"ETCD_FORCE_NEW_CLUSTER": "true"}
    async with aclosing(EtcdMembers(settings)) as client:
        members = await _try_listing(client)
        joined_epoch = local.data_dir / _JOINED_EPOCH
        is_unlisted = bool(members) and _find_entry(local, members) is None
        if is_unlisted and path_exists(joined_epoch):
            is_superseded = await _read_forced_epoch(settings, cluster, members) < int(joined_epoch.read_text())
            members = () if is_superseded else members
        may_start_unconfirmed = (local.has_data or local.is_initial) and not local.was_removed
        if not members and may_start_unconfirmed:
            return {}  # the quorum may need this member
    while (entry := _find_entry(local, members)) is None or _has_lost_data(local, entry):
        if members and entry is None:
            write_durably(local.data_dir / _NOT_A_MEMBER, "", None)
        members = await _wait_for_change(local, settings, cluster, members)
    variables = {}
    if entry.is_learner or not entry.name:
        write_durably(joined_epoch, str(await _read_forced_epoch(settings, cluster, members)), None)
        variables = prepare_to_join(local, entry, members)
    remove_durably(local.data_dir / _NOT_A_MEMBER)
    return variables


def _has_lost_data(local: LocalMember, entry: EtcdMember) -> bool:
    """Return whether the member must be replaced. Without its Raft log, it could vote twice or create a cluster."""
    return bool(entry.client_urls) and not (entry.is_learner or local.has_data)


def _read_boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def _consume_force_request(local: LocalMember) -> bool:
    """Remove the request, and return whether it was made since the host booted."""
    request = local.data_dir / _FORCE_REQUEST
    is_current = path_exists(request) and request.read_text() == _read_boot_id()
    remove_durably(request)
    return is_current


async def _read_forced_epoch(settings: DcsSettings, cluster: str, members: Sequence[EtcdMember]) -> int:
    endpoints = tuple(url for member in members for url in member.client_urls)
    dcs = EtcdDcs(settings.model_copy(update={"endpoints": endpoints}), cluster, Timeouts())
    try:
        entry = await dcs.get(DcsKeys(cluster).cluster_state)
    finally:
        await dcs.close()
    return 0 if entry is None else ClusterState.from_json(entry.value).forced_epoch


async def _try_listing(client: EtcdMembers) -> Sequence[EtcdMember]:
    try:
        return await client.list()
    except HoldfastError as error:
        log.info("dcs.members_unknown", reason=str(error))
        return ()


def _find_entry(local: LocalMember, members: Sequence[EtcdMember]) -> EtcdMember | None:
    return next((member for member in members if local.peer_url in member.peer_urls), None)


async def _wait_for_change(
    local: LocalMember, settings: DcsSettings, cluster: str, known: Sequence[EtcdMember]
) -> Sequence[EtcdMember]:
    """Offer this host as a member until its data or the ``known`` members change, and return the members."""
    log.info("dcs.not_a_member", hint=f"`holdfast node add {local.name}` adds this host if etcd needs it.")
    urls = [url for member in known for url in member.client_urls]
    endpoints = tuple(dict.fromkeys((*urls, *settings.endpoints)))
    settings = settings.model_copy(update={"endpoints": endpoints})
    dcs = EtcdDcs(settings, cluster, Timeouts())
    offer = LeasedRecord(dcs, Timeouts())
    offer.publish(f"{DcsKeys(cluster).spare_members}{local.name}", local.peer_url.encode())
    publisher = asyncio.create_task(offer.run())
    try:
        async with aclosing(EtcdMembers(settings)) as client:
            wait = Wait(None, poll_s=Timeouts.dcs_member_refresh_interval_ms / 1000)
            had_data = local.has_data
            while local.has_data == had_data:  # its volume may be mounted late
                await wait.pause()
                with suppress(DcsUnavailableError):
                    members = await client.list()
                    if set(members) != set(known):
                        return members
            return known
    finally:
        await cancel_and_wait(publisher)
        await dcs.close()


def prepare_to_join(local: LocalMember, entry: EtcdMember, members: Sequence[EtcdMember]) -> dict[str, str]:
    """Set aside the data of an earlier membership, and return the variables with which etcd joins ``members``."""
    joined = local.data_dir / _JOINED_ID
    has_joined = path_exists(joined) and joined.read_text() == entry.id
    if not has_joined:
        if local.has_data:
            shutil.rmtree(local.data_dir / _FORMER_DATA, ignore_errors=True)
            (local.data_dir / _DATA).rename(local.data_dir / _FORMER_DATA)
        write_durably(joined, entry.id, None)
    names = {member.id: member.name or member.id for member in members} | {entry.id: local.name}
    peers = (f"{names[member.id]}={url}" for member in members for url in member.peer_urls)
    return {"ETCD_INITIAL_CLUSTER": ",".join(peers), "ETCD_INITIAL_CLUSTER_STATE": "existing"}
