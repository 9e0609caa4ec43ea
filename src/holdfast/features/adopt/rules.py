"""Decisions of an adoption: the reasons to refuse it, and the settings, rules and slots that it keeps."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from holdfast.core.model.inventory import format_names
from holdfast.core.model.lsn import is_on_history
from holdfast.core.model.role_lookup import HbaRule, find_unsupported_feature, may_apply_to_role
from holdfast.core.model.sizing import SIZING_PARAMETER
from holdfast.features.adopt.types import AdoptionRecord, LoginRole, ServerFacts

RECOVERY_TARGETS: Final = tuple(f"recovery_target{suffix}" for suffix in ("", "_lsn", "_name", "_time", "_xid"))
REPLICATION_SETTINGS: Final = frozenset({"primary_conninfo", "primary_slot_name", "synchronous_standby_names"})
_STANDBY_NAMES: Final = re.compile(r"\A\s*((?:(?:ANY|FIRST)\s+)?\d+)\s*\((.*)\)\s*\Z", re.IGNORECASE | re.DOTALL)
_RELATIVE_HBA_FILE: Final = re.compile(r'\Ainclude\w*\s+"?[^/"]|[\s,]@"?[^/"\s]')
_BOOLEANS: Final = {"true": "on", "yes": "on", "false": "off", "no": "off"}


def check_server(facts: ServerFacts) -> list[str]:
    """Return the reasons why a server cannot be adopted in any role, each with a hint."""
    reasons = [f"a configuration file is invalid ({error}): correct it and reload" for error in facts.file_errors]
    if facts.patroni is not None and not facts.patroni.get("pause"):
        reasons.append(
            "Patroni manages this server and is not paused: run `patronictl pause --wait`, and only then stop "
            "Patroni on every host"
        )
    elif any(name.startswith("Patroni") for name in facts.applications):
        reasons.append(
            "Patroni is still running, and rewrites the configuration even while paused: stop and disable it on "
            "every host; a paused Patroni leaves PostgreSQL running"
        )
    if facts.newest_timeline > facts.position.timeline:
        reasons.append(
            f"pg_wal has the history file of timeline {facts.newest_timeline}, but the server is on timeline "
            f"{facts.position.timeline}: make sure that no other server was promoted, then move that file away"
        )
    if facts.is_standby and facts.get_value("recovery_min_apply_delay") != "0":
        reasons.append(
            "this is a delayed standby, and Holdfast would remove the delay: omit it from cluster.nodes, or reset "
            "recovery_min_apply_delay"
        )
    reasons += [
        f"{name} is set, so the standby will stop following the primary: remove the setting and restart it"
        for name in RECOVERY_TARGETS
        if facts.is_standby and facts.get_value(name)
    ]
    reasons += [
        f"{name} is set, but Holdfast renames the standbys' slots and copies logical slots itself, so logical "
        "replication would stall or retain WAL: reset it, and drop the synchronized slots on the standbys"
        for name in ("synchronized_standby_slots", "sync_replication_slots")
        if name in facts.parameters and facts.get_value(name) not in ("", "off")
    ]
    return reasons


def check_primary(facts: ServerFacts, nodes: Sequence[str], missing_slots: int) -> list[str]:
    """Return the reasons why a primary cannot be adopted. ``missing_slots`` is the number of slots to create."""
    reasons = []
    if len(nodes) < 2:
        reasons.append("adoption requires a standby: create one with pg_basebackup, and list it in cluster.nodes")
    if (needed := len(facts.slots) + missing_slots) > int(facts.get_value("max_replication_slots")):
        reasons.append(f"max_replication_slots is too low: set it to at least {needed} and restart the server")
    if len(facts.senders) >= int(facts.get_value("max_wal_senders")):
        reasons.append("all of max_wal_senders are in use: raise it, on the standbys first, and restart the servers")
    if facts.schema_comment is None:
        reasons += [
            f'publication "{name}" (FOR ALL TABLES) in database postgres would include '
            "Holdfast's tables, which stops its subscribers: publish a list of tables instead"
            for name in facts.objects.list_publications_of_new_table("holdfast")
        ]
        reasons += [
            f'event trigger "{trigger.name}" in database postgres would fire for the creation of '
            "Holdfast's tables: use ALTER EVENT TRIGGER ... ENABLE instead of ENABLE ALWAYS or ENABLE REPLICA"
            for trigger in facts.objects.replica_event_triggers
        ]
    return reasons


def check_against_record(facts: ServerFacts, node: str, nodes: Sequence[str], record: AdoptionRecord) -> list[str]:
    """Return the reasons why a server does not belong to the adoption that ``record`` describes."""
    primary = record.primary.node
    position = facts.position
    rebuild = f"correct postgres.data_dir and cluster.name, or replace the directory with a base backup of {primary}"
    if facts.system_identifier != record.system_identifier:
        return [
            f"the data directory is unrelated to that of {primary} (system identifier {facts.system_identifier}, "
            f"not {record.system_identifier}): {rebuild}"
        ]
    if facts.is_standby == (node == primary):
        return [
            f"{primary} was adopted as the primary, but {node} is {'a standby' if facts.is_standby else 'a primary'}: "
            "make this server a standby, or start over as described in `holdfast manual admin/adoption`"
        ]
    shares_history = facts.history == record.history[: len(facts.history)]
    if not shares_history or not is_on_history(position, record.timeline, record.history):
        return [
            f"the WAL (timeline {position.timeline}, {position.lsn}) has diverged from that of {primary} "
            f"(timeline {record.timeline}): {rebuild}"
        ]
    if sorted(nodes) != sorted(record.nodes):
        return [f"cluster.nodes differs from the list with which the adoption began: use {', '.join(record.nodes)}"]
    if facts.is_standby and not facts.is_streaming and facts.schema_comment != record.marker:
        return [f"the standby is not streaming: see its log, and make it stream from {primary}"]
    return []


def select_parameters(facts: ServerFacts, defaults: Collection[str]) -> dict[str, str]:
    """Return the values that must be set explicitly, because Holdfast's ``defaults`` would replace them.

    PostgreSQL's own default is kept too where a change would alter capacity or invalidate a replication slot.
    """
    configured = facts.configured
    kept = {
        name: configured.get(name, facts.get_value(name))
        for name in defaults
        if name in configured or facts.parameters[name].needs_restart or name == "max_slot_wal_keep_size"
    }
    for name, value in (("wal_level", "logical"), ("synchronous_commit", "remote_apply")):
        if configured.get(name, "").lower() == value:
            kept[name] = value
    if SIZING_PARAMETER in configured:  # the server was created by Holdfast, and may have been tuned since its release
        kept[SIZING_PARAMETER] = "off"
    return kept


def list_tls_overrides(facts: ServerFacts, *, keeps_certificate: bool, require_tls: bool) -> list[str]:
    """Describe how a ``[tls]`` section affects the clients that connect to the server directly."""
    overrides = []
    if facts.get_value("ssl") == "off":
        overrides.append("TLS is turned on: clients that prefer it begin to use it, and hostssl rules begin to match")
    elif not keeps_certificate:
        overrides.append(
            f"the server certificate {facts.get_value('ssl_cert_file')} is replaced by tls.cert_file: clients and "
            "standbys that verify it cannot reconnect unless they trust tls.ca_file and use a name in the new "
            "certificate; to keep it, pass it to `holdfast init --certificates`"
        )
    if require_tls:
        overrides.append(
            f"postgres.require_tls rejects new unencrypted connections ({facts.unencrypted_count} are open now): set "
            "it to false to keep admitting them"
        )
    return overrides


def list_client_notes(facts: ServerFacts) -> list[str]:
    """Describe the logins that keep working directly, but not through a proxy or only after preparation."""
    notes = ["the HBA rules must admit the proxies' hosts as well as their clients: see `holdfast config set --hba`"]
    for rule in facts.hba_rules:
        affected: dict[str, list[str]] = {}
        for role in facts.login_roles:
            if may_apply_to_role(rule, role.name, role.member_of) and (limit := _find_login_limit(rule, role)):
                affected.setdefault(limit, []).append(role.name)
        notes += [
            f"pg_hba.conf line {rule.line} (roles {', '.join(names)}): {limit}" for limit, names in affected.items()
        ]
    return notes


def _find_login_limit(rule: HbaRule, role: LoginRole) -> str | None:
    feature = find_unsupported_feature(rule)
    is_certificate_enough = rule.method in ("cert", "trust") and rule.get_option("clientcert") == "verify-full"
    if rule.type == "hostgssenc" and rule.method != "reject":
        feature = "GSSAPI encryption"
    elif rule.networks is None or any(entry.startswith("/") for entry in (*rule.users, *rule.databases)):
        feature = feature or "host names and regular expressions"
    elif is_certificate_enough and role.is_privileged:
        feature = "a certificate as the only proof of a privileged role"
    elif rule.method == "trust" and not (role.has_password or is_certificate_enough):
        feature = "the method trust for a role without a password"
    if feature is not None:
        return f"a proxy does not support {feature}; connect directly, or change the rule"
    if rule.method == "password":
        return "a proxy cannot log in with the method password; use md5 or scram-sha-256 for the proxies' hosts"
    if rule.needs_certificate:
        return "a proxy needs proxy.server_tls_cert_file, and a rule or map that accepts that certificate"
    return None


def list_content_notes(facts: ServerFacts) -> list[str]:
    """Describe the data that automatic failover does not protect."""
    if not facts.unlogged_databases:
        return []
    names = format_names(facts.unlogged_databases)
    return [
        f"a failover empties unlogged tables, and their rows prevent a switchover; these databases have some: {names}"
    ]


def list_overrides(facts: ServerFacts, desired: Mapping[str, str]) -> list[str]:
    """Describe each setting whose value changes to that in ``desired``, except those of replication."""
    overrides = []
    configured = facts.configured
    for name, value in sorted(desired.items()):
        parameter = facts.parameters.get(name)
        current = configured.get(name, "" if parameter is None else parameter.value)
        if name not in REPLICATION_SETTINGS and _normalize(current) != _normalize(value):
            when = " at the next restart" if parameter is not None and parameter.needs_restart else ""
            overrides.append(f"{name}: {current!r} becomes {value!r}{when}")
    return overrides


def _normalize(value: str) -> str:
    return _BOOLEANS.get(value.lower(), value)


def parse_hba(text: str) -> list[str]:
    """Return the records of a ``pg_hba.conf``, with continuation lines joined and without comment lines."""
    lines = re.sub(r"\\\r?\n", "", text).splitlines()
    return [rule for line in lines if (rule := line.strip().replace("\t", " ")) and not rule.startswith("#")]


def find_relative_references(rules: Sequence[str]) -> list[str]:
    """Return the HBA records that name another file by a relative path."""
    return [rule for rule in rules if _RELATIVE_HBA_FILE.search(rule)]


def extend_standby_names(current: str, names: Sequence[str]) -> str:
    """Add ``names`` to a value of ``synchronous_standby_names``, so that a standby still counts under its new name."""
    missing = [f'"{name}"' for name in names if name not in current]
    if not current.strip() or not missing:
        return current
    match = _STANDBY_NAMES.match(current)
    method, listed = (match[1], match[2]) if match else ("FIRST 1", current)
    return f"{method} ({', '.join([listed, *missing])})"


def find_patroni_member_slots(facts: ServerFacts) -> list[str]:
    """Return the unused slots that Patroni kept on a standby for other members. Nothing would advance them."""
    if facts.patroni is None or not facts.patroni.get("postgresql", {}).get("use_slots", True):
        return []
    # Patroni drops every slot that is not a member's, permanent or ignored. A matcher without a name can match any.
    ignored = [m.get("name") for m in facts.patroni.get("ignore_slots") or () if m.get("type") != "logical"]
    kept = {*(facts.patroni.get("slots") or ()), *ignored}
    unused = [slot.name for slot in facts.slots if slot.is_physical and not slot.is_active]
    return [] if None in kept else [name for name in unused if name not in kept]
