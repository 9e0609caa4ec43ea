"""The inventory that a declaration asks for, and the changes of an inventory that are known to be safe.

Functions raise `ConfigurationError`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply.types import DeclaredSetup
from holdfast.features.deploy.provision.types import (
    Host,
    Inventory,
    build_host,
    plan_backup,
    plan_cluster,
    validate_inventory,
)

_START_AGAIN = "If no host has been installed yet, delete the directory instead"


@dataclass(frozen=True, slots=True)
class InitRequest:
    """The input of ``holdfast init``."""

    setup: DeclaredSetup
    source: Literal["file", "options", "addition"] = "file"
    """A file describes a whole cluster, options describe a new one, and an addition omits all that is to remain."""
    is_created: bool = False
    """True to record that the cluster exists."""
    moved_host: str | None = None
    """The host whose address may change."""
    allowed_changes: tuple[str, ...] = ()
    """Those of the keys vip, backup and hosts whose change is intended, although it resembles a mistake."""


def plan_inventory(request: InitRequest, previous: Inventory | None) -> Inventory:
    """Return the next inventory. Until the cluster exists, a file may also correct what is otherwise fixed.

    The record of the creation can be late, so a host that has data refuses such a correction itself.
    """
    try:
        return _plan_change(request, previous)
    except ConfigurationError:
        if previous is None or not _is_correction(request, previous):
            raise
    corrected = _plan_change(request, None)
    names = {host.name for host in corrected.hosts}
    unused = [host for host in (*previous.removed_hosts, *previous.hosts) if host.name not in names]
    removed = tuple(host.model_copy(update={"initdb_options": ()}) for host in unused)
    return corrected.model_copy(update={"dcs_member_name": previous.dcs_member_name, "removed_hosts": removed})


def _is_correction(request: InitRequest, previous: Inventory) -> bool:
    setup = request.setup
    if request.source != "file" or request.is_created or setup.adopt or setup.standby_of:
        return False
    # A host's directory keeps the credentials of its former kind.
    for host in (*previous.hosts, *previous.removed_hosts):
        declared = (setup.hosts or {}).get(host.name)
        if declared is not None and (declared.kind, bool(declared.roles)) != (host.kind, bool(host.roles)):
            return False
    return previous.creation == "pending" and previous.bootstrap_node is not None


def _plan_change(request: InitRequest, previous: Inventory | None) -> Inventory:
    setup = request.setup
    hosts = list(_build_hosts(setup, is_new=previous is None))
    if previous is None:
        inventory = plan_cluster(setup.name or ("dr" if setup.standby_of else "main"), hosts, setup.vip)
        if len(inventory.voters) == 1 and (setup.adopt or setup.standby_of):
            raise ConfigurationError("an adoption or a standby region needs at least three hosts: add hosts")
        creation = "pending" if request.source == "file" else "unknown"
    else:
        inventory = previous
        # A tool that runs unattended must not create a cluster that may have existed.
        has_existed = request.source == "file" or (len(previous.voters) == 1 and bool(hosts))
        creation = "done" if has_existed and previous.creation == "unknown" else previous.creation
    backup = {} if setup.backup is None else setup.backup.model_dump(mode="json", exclude_none=True)
    is_addition = request.source == "addition"
    inventory = inventory.model_copy(
        update={
            "creation": "done" if request.is_created else creation,
            "vip": inventory.vip if is_addition else setup.vip,
            "has_vip_hook": inventory.has_vip_hook if is_addition else setup.vip_hook is not None,
            "hooks": inventory.hooks if is_addition else setup.hooks,
            "system": inventory.system if is_addition else setup.system,
            "backup": inventory.backup if is_addition else plan_backup(backup),
            "certificate_validity_days": setup.certificates.validity_days or inventory.certificate_validity_days,
        }
    )
    if request.moved_host is not None and request.moved_host not in (setup.hosts or ()):
        raise ConfigurationError(f"--new-address {request.moved_host}: the file has no such host")
    if previous is None:
        return inventory
    if is_addition:
        return _change_hosts(inventory, [*previous.hosts, *hosts], request)
    _check_fixed_keys(request, previous, plan_backup(backup))
    known = {host.name: host for host in (*previous.hosts, *previous.removed_hosts)}
    declared = {host.name: host for host in hosts}
    kept = [_update_host(host, declared[name], request) for name, host in known.items() if name in declared]
    return _change_hosts(inventory, [*kept, *(host for host in hosts if host.name not in known)], request)


def _build_hosts(setup: DeclaredSetup, *, is_new: bool) -> Iterator[Host]:
    if setup.adopt is not None and not setup.adopt.startswith("/"):
        raise ConfigurationError("adopt needs an absolute path: use the value of SHOW data_directory")
    if setup.initdb_options and (setup.adopt or setup.standby_of):
        raise ConfigurationError("no database cluster is created on these hosts: omit the options of initdb")
    if setup.standby_of and (setup.adopt or setup.superuser_password_file):
        raise ConfigurationError("a standby region is cloned: omit the adoption and the superuser's password")
    for name, declared in (setup.hosts or {}).items():
        host = build_host(name, declared, f"hosts.{name}").model_copy(update={"listens_on_all": bool(setup.listen_all)})
        if is_new and host.kind == "node":  # an added node is cloned
            host = host.model_copy(
                update={"adopted_data_dir": setup.adopt or "", "initdb_options": setup.initdb_options or ()}
            )
        yield host


def _describe_override(option: str) -> str:
    return f"If the change is intended, run `holdfast init` once with {option}, as in `holdfast manual admin/setup`"


def _check_fixed_keys(request: InitRequest, previous: Inventory, backup: dict[str, str]) -> None:
    setup = request.setup
    hosts = (*previous.hosts, *previous.removed_hosts)
    if setup.name != previous.name:
        raise ConfigurationError(
            f"name: the directory belongs to the cluster {previous.name}: restore that name, or use another directory"
        )
    if previous.vip not in (None, setup.vip) and "vip" not in request.allowed_changes:
        raise ConfigurationError(
            f"vip: cannot be changed or removed, because applications may use it: write {previous.vip}. "
            + _describe_override("--allow-change vip")
        )
    for key in ("repository", "s3_endpoint") if previous.backup and "backup" not in request.allowed_changes else ():
        if backup.get(key) != previous.backup.get(key):
            raise ConfigurationError(
                f"backup.{key}: cannot be changed or removed, because the existing backups would be left behind: "
                f"write {previous.backup.get(key)}. {_describe_override('--allow-change backup')}"
            )
    options = setup.initdb_options
    if options is None and _is_correction(request, previous):  # otherwise a deleted mistake would stay in effect
        options = ()
    is_changed = {
        "initdb_options": options not in (None, max(host.initdb_options for host in hosts)),
        "adopt": setup.adopt not in (None, max(host.adopted_data_dir for host in hosts)),
        "standby_of": setup.standby_of is not None and previous.standby_of is None,
    }
    for key in (key for key, value in is_changed.items() if value):
        # The directory of a cluster that exists has the only copy of the CA's key.
        hint = f". {_START_AGAIN}" if previous.creation == "pending" else ""
        raise ConfigurationError(f"{key}: applies only to a new cluster: restore or omit the key{hint}")


def _update_host(old: Host, new: Host, request: InitRequest) -> Host:
    key = f"hosts.{old.name}"
    if new.kind != old.kind:
        raise ConfigurationError(f"{key}.kind: {old.name} is a {old.kind}: add a host with another name instead")
    if bool(new.roles) != bool(old.roles):
        raise ConfigurationError(
            f"{key}.roles: a sidecar has other credentials than other proxies: add a host with another name instead"
        )
    if new.address != old.address and request.moved_host != old.name and not old.roles:
        raise ConfigurationError(
            f"{key}.address: the host has {old.address}: restore that, or follow "
            f"`holdfast manual runbooks/new-address`. If {old.name} has not been installed yet, it is enough to run "
            f"`holdfast init` once with --new-address {old.name}"
        )
    if old.zone and new.zone != old.zone:
        raise ConfigurationError(
            f"{key}.zone: applies only to a new host: write {old.zone}, and set policy.nodes.{old.name}.zone"
        )
    if request.setup.listen_all not in (None, old.listens_on_all):
        raise ConfigurationError(
            f"listen_all: a change would need a restart of PostgreSQL and etcd on {old.name}: restore or omit the "
            "key, and see `holdfast manual admin/setup`"
        )
    return old.model_copy(update={"address": new.address, "zone": new.zone, "roles": new.roles})


def _change_hosts(inventory: Inventory, hosts: list[Host], request: InitRequest) -> Inventory:
    names = {host.name for host in hosts}
    removed = tuple(host for host in (*inventory.removed_hosts, *inventory.hosts) if host.name not in names)
    changed = inventory.model_copy(update={"hosts": tuple(hosts), "removed_hosts": removed})
    validate_inventory(changed)
    is_allowed = "hosts" in request.allowed_changes
    owners = {host.address: host.name for host in hosts}
    for host in inventory.hosts:
        if host.name not in names and host.address in owners and not is_allowed:
            raise ConfigurationError(
                f"hosts.{owners[host.address]}: {host.address} belongs to {host.name}, and a host cannot be renamed: "
                f"restore the name. {_describe_override('--allow-change hosts')}"
            )
    before = {host.name for host in inventory.voters}
    if before == {host.name for host in changed.voters}:
        return changed
    if inventory.creation == "pending" and inventory.bootstrap_node is not None:
        raise ConfigurationError(
            f"hosts: cannot change before the cluster exists: if it does, add --created. {_START_AGAIN}"
        )
    if names.isdisjoint(inventory.list_names("node")):
        raise ConfigurationError("hosts: a node must remain, from which the others are cloned: add the new hosts first")
    if 2 * len(before & names) <= len(before) and not is_allowed:  # the hosts reach etcd through those that remain
        raise ConfigurationError(
            "hosts: most nodes and witnesses must remain: remove fewer of them at a time. "
            + _describe_override("--allow-change hosts")
        )
    if len(inventory.dcs_members) == 1 or not names.issuperset(inventory.dcs_members):
        # After a reinstallation, the remaining initial members could create a second etcd cluster.
        return changed.model_copy(update={"dcs_members": ()})
    return changed


def describe_changes(previous: Inventory | None, inventory: Inventory) -> Iterator[str]:
    if previous is None:
        yield f"create the directory of the cluster {inventory.name}"
        return
    before = {host.name: host for host in previous.hosts}
    for host in inventory.hosts:
        if before.get(host.name) != host:
            yield f"{'change' if host.name in before else 'add'} the {host.kind} {host.name} at {host.address}"
    yield from (f"remove the {host.kind} {host.name}" for host in inventory.removed_hosts if host.name in before)
    if previous.vip not in (None, inventory.vip):
        yield f"remove the virtual address {previous.vip}"
    if inventory.vip not in (None, previous.vip):
        yield f"add the virtual address {inventory.vip}"
    if inventory.backup != previous.backup:
        yield f"configure the repository {inventory.backup['repository']}" if inventory.backup else "stop archiving"
    if inventory.hooks != previous.hooks:
        yield "change the hooks"
    if inventory.system != previous.system:
        yield "change the prerequisites of the nodes"
    if inventory.creation != previous.creation:
        yield "record that the cluster exists"
