"""Checks of a declaration, and its differences in members, policy, parameters and HBA rules.

Functions raise `ConfigurationError`, which names the key.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Any, Final

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.hba import has_secret, is_well_formed, normalize_rule
from holdfast.features.deploy.apply.object_rules import check_memberships
from holdfast.features.deploy.apply.types import (
    OWN_ROLE_PREFIX,
    Declaration,
    DeclaredMembers,
    DeclaredSetup,
    Difference,
    MemberChange,
    ParameterType,
)
from holdfast.ha.membership import MIN_VOTERS, remove_from_policy
from holdfast.ha.policy_validation import validate_policy

_UNITS: Final = (
    {"B": 1, "kB": 1024, "8kB": 8192, "MB": 1024**2, "GB": 1024**3, "TB": 1024**4},
    {"us": 1, "ms": 10**3, "s": 10**6, "min": 60 * 10**6, "h": 3600 * 10**6, "d": 86_400 * 10**6},
)
_QUANTITY: Final = re.compile(r"(-?(?:0|[1-9][0-9]{0,20})(?:\.[0-9]{1,20})?) *([A-Za-z]*)")
"""A number with a leading zero does not match, because PostgreSQL reads it as octal."""
_BOOLEANS: Final = {"true": "on", "yes": "on", "1": "on", "false": "off", "no": "off", "0": "off"}


def check_declaration(declaration: Declaration) -> None:
    """Refuse a declaration that no cluster could accept, or whose members and policy would not suit a new one."""
    members = declaration.members or DeclaredMembers()
    _require_distinct("members", (*(members.nodes or ()), *(members.witnesses or ())))
    policy = _check_policy_changes(declaration.policy or {})
    witnesses = tuple(policy.nodes) if members.witnesses is None else members.witnesses
    if members.nodes is not None and (problems := validate_policy(policy, members.nodes, witnesses)):
        raise ConfigurationError("; ".join(problems))
    for index, rule in enumerate(declaration.hba or ()):
        if has_secret(rule):
            raise ConfigurationError(
                f"hba.{index}: proxies and read-only users could read its password: put the rule into postgres.hba"
            )
        if not is_well_formed(rule):
            raise ConfigurationError(
                f'hba.{index}: should be one line of pg_hba.conf, such as "hostssl app app 10.0.0.0/24 scram-sha-256"'
            )
    _require_distinct("hba", map(normalize_rule, declaration.hba or ()))
    if declaration.vip_hook and not declaration.vip:
        raise ConfigurationError("vip_hook: there is no address to move: add vip")
    if declaration.certificates.directory and declaration.certificates.validity_days:
        raise ConfigurationError("certificates.validity_days: does not apply to supplied certificates: remove it")
    for name, role in declaration.roles.items():
        if role.generate_password and role.password_file is None:
            raise ConfigurationError(f"roles.{name}.generate_password: the password needs a place: add password_file")
        _require_distinct(f"roles.{name}.member_of", role.member_of or ())
        for group in role.member_of or ():
            if group in ("postgres", "pg_database_owner") or group.startswith(OWN_ROLE_PREFIX):
                raise ConfigurationError(f'roles.{name}.member_of: role "{group}" is reserved: remove it')
    check_memberships({name: role.member_of or () for name, role in declaration.roles.items()})
    for name, database in declaration.databases.items():
        key = f"databases.{name}"
        _require_distinct(f"{key}.extensions", (extension.name for extension in database.extensions))
        if name in ("template0", "template1"):
            raise ConfigurationError(f"{key}: templates are not managed: remove the entry")
        if name == "postgres" and (database.owner not in (None, "postgres") or database.connection_limit is not None):
            raise ConfigurationError(f"{key}: the agents depend on this database: declare only its extensions")
        if (database.owner or "").startswith((OWN_ROLE_PREFIX, "pg_")):
            raise ConfigurationError(f'{key}.owner: role "{database.owner}" is reserved: choose another')


def list_ignored_keys(declaration: Declaration) -> list[str]:
    """Return the keys that only ``holdfast init`` applies."""
    keys = [key for key in DeclaredSetup.model_fields if key in declaration.model_fields_set - {"name", "hosts"}]
    hosts = declaration.hosts or {}
    keys += [f"hosts.*.{key}" for key in ("address", "zone") if any(getattr(host, key) for host in hosts.values())]
    return keys + [f"hosts.{name}" for name, host in hosts.items() if host.kind == "proxy"]


def _require_distinct(key: str, items: Iterable[str]) -> None:
    seen = set()
    for item in items:
        if item in seen:
            raise ConfigurationError(f'{key}: "{item}" is listed twice: remove one')
        seen.add(item)


def _check_policy_changes(changes: dict[str, Any]) -> Policy:
    if "paused" in changes:
        raise ConfigurationError(
            "policy.paused: a file must not begin or end maintenance: use `holdfast pause` and `holdfast resume`"
        )
    for section in ("nodes", "classes"):
        entries = changes.get(section, {})
        if not isinstance(entries, dict):  # null would reset all, including the zones that the agents have published
            raise ConfigurationError(f"policy.{section}: should be names with values")
        for name, value in entries.items():
            if not (isinstance(value, dict) or (value is None and section == "classes")):
                raise ConfigurationError(f"policy.{section}.{name}: should be names with values")
            if section == "nodes" and value and "zone" in value and not value["zone"]:
                raise ConfigurationError(
                    f"policy.nodes.{name}.zone: cannot be empty, because the agent would publish its zone again after "
                    f"each run: omit the key, or run `holdfast config policy set {name}.zone=` once"
                )
    return DEFAULT_POLICY.with_changes(changes)


def plan_members(
    declared: DeclaredMembers, nodes: Sequence[str], witnesses: Sequence[str], begun: Sequence[MemberChange] = ()
) -> list[MemberChange]:
    """Return the additions and then the removals.

    The members of ``begun`` changes are included even if the voters are as declared. Repeating such a change waits for
    the clone and for etcd's members, and the opposite change cancels it.
    """
    wanted = dict.fromkeys(nodes if declared.nodes is None else declared.nodes, False)
    wanted_witnesses = dict.fromkeys(witnesses if declared.witnesses is None else declared.witnesses, True)
    for name in sorted((wanted.keys() & witnesses) | (wanted_witnesses.keys() & nodes)):
        raise ConfigurationError(f"members: {name} cannot change between node and witness: remove it first")
    wanted |= wanted_witnesses
    current = dict.fromkeys(nodes, False) | dict.fromkeys(witnesses, True)
    managed = [c for c in begun if (declared.witnesses if c.is_witness else declared.nodes) is not None]
    unfinished = {change.node: change.is_witness for change in managed}
    changes = [
        MemberChange(NodeOperation.ADD if name in wanted else NodeOperation.REMOVE, name, is_witness)
        for name, is_witness in (unfinished | wanted | current).items()
        if name in unfinished or (name in wanted) != (name in current)
    ]
    return sorted(changes, key=lambda change: change.operation is NodeOperation.REMOVE)


def check_policy(
    current: Policy,
    changes: dict[str, Any],
    nodes: Sequence[str],
    witnesses: Sequence[str],
    members: Sequence[MemberChange],
) -> None:
    """Check the changed policy with the members after the additions, when it is set, and after the removals."""
    removed = {change.node for change in members if change.operation is NodeOperation.REMOVE}
    added = [change for change in members if change.operation is NodeOperation.ADD]
    all_nodes = sorted({*nodes, *(change.node for change in added if not change.is_witness)})
    all_witnesses = sorted({*witnesses, *(change.node for change in added if change.is_witness)})
    final_nodes = [name for name in all_nodes if name not in removed]
    final_witnesses = [name for name in all_witnesses if name not in removed]
    current = remove_from_policy(current, *(current.nodes.keys() - {*nodes, *witnesses}))
    final = remove_from_policy(current, *removed).with_changes(changes)
    problems = validate_policy(final, final_nodes, final_witnesses)
    problems = problems or validate_policy(current.with_changes(changes), all_nodes, all_witnesses)
    if added and len(final_nodes) == 1:
        problems.append("members: a witness is of no use to a single node: declare a second node too")
    elif (added or removed & {*nodes, *witnesses}) and len(final_nodes) + len(final_witnesses) < MIN_VOTERS:
        problems.append(f"members: a failover needs at least {MIN_VOTERS} voters: declare another node or a witness")
    needed = 3 if final.durability is Durability.STRICT else 2
    if any(map(current.is_promotable, removed & {*nodes})) and sum(map(final.is_promotable, final_nodes)) < needed:
        problems.append(
            f"members.nodes: one failure would stop writes: durability = {final.durability} needs {needed} "
            "promotable nodes"
        )
    if problems:
        raise ConfigurationError("; ".join(problems))


def check_inherited_durability(current: Policy, changes: dict[str, Any]) -> list[str]:
    """Return a warning if a weak mode, which has no effect on one node, would take effect without being in the file."""
    if not current.allows_async_commit or "durability" in changes:
        return []
    return [
        f"policy.durability is {current.durability} but is not in the file, and a failover to a new node could lose "
        "commits: declare strict to prevent that"
    ]


def compare_policy(current: Policy, changes: dict[str, Any]) -> tuple[list[Difference], list[Difference]]:
    """Return the settings that change, and those that keep a value other than the default although it is omitted."""
    changed = current.with_changes(changes)
    before = current.with_changes({"nodes": {name: {} for name in changed.nodes}}).flatten()
    after = changed.flatten()
    declared = DEFAULT_POLICY.with_changes(changes).flatten()
    differences = [
        Difference(_format_policy_key(name), f"{json.dumps(before.get(name))} -> {json.dumps(after.get(name))}")
        for name in before | after
        if before.get(name) != after.get(name)
    ]
    kept = [
        Difference(_format_policy_key(name), f"{json.dumps(value)} is not in the file")
        for name, value in changed.get_non_default_values().items()
        if declared.get(name) != value and not name.endswith(".zone")  # the agents publish their zones
    ]
    return differences, kept


def _format_policy_key(name: str) -> str:
    return f"policy.nodes.{name}" if "." in name and not name.startswith("classes.") else f"policy.{name}"


def merge_config(current: ClusterConfig, declaration: Declaration, types: Mapping[str, ParameterType]) -> ClusterConfig:
    """Return the declared parameters and HBA rules, in the stored spelling where that is equivalent."""
    parameters = dict(current.parameters)
    for name, value in (declaration.parameters or {}).items():
        kind = types.get(name, ParameterType("string"))
        if value is None:
            parameters.pop(name, None)
        elif name not in parameters or _normalize_value(parameters[name], kind) != _normalize_value(value, kind):
            parameters[name] = value
    if declaration.hba is None:
        return ClusterConfig(parameters, current.hba)
    stored = {normalize_rule(rule): rule for rule in current.hba}
    return ClusterConfig(parameters, tuple(stored.get(normalize_rule(rule), rule.strip()) for rule in declaration.hba))


def _normalize_value(value: str, parameter: ParameterType) -> str | Fraction:
    """Return the same result for equivalent values (PostgreSQL manual, "Parameter Names and Values")."""
    if parameter.kind in ("bool", "enum"):
        return _BOOLEANS.get(value.lower(), value.lower())
    if parameter.kind == "string" or (match := _QUANTITY.fullmatch(value.strip())) is None:
        return value
    if not match[2]:
        return Fraction(match[1])
    for factors in _UNITS:
        if match[2] in factors and parameter.unit in factors:
            return Fraction(match[1]) * factors[match[2]] / factors[parameter.unit]
    return value


def compare_config(current: ClusterConfig, merged: ClusterConfig) -> list[Difference]:
    """Return the differences as ``holdfast config history`` will show them."""
    parameters = current.list_changed_parameters(merged.parameters)
    differences = [Difference(f"parameters.{name}", change) for name, change in parameters.items()]
    return differences + [Difference("hba", change) for change in current.list_changed_rules(merged.hba)]
