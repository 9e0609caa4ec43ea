"""Rules of a major upgrade: the conditions that prevent it, and the configuration of the target (pure)."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from holdfast.core.config.policy import Policy
from holdfast.core.model.hba import has_secret, split_records
from holdfast.core.model.inventory import DatabaseInventory
from holdfast.core.pgwire.scram import ScramSecret, derive_keys
from holdfast.features.upgrade.objects import NAME
from holdfast.features.upgrade.types import DatabaseFacts, InstallationFacts, Refusal, ServerFacts

_HOST_SPECIFIC_PREFIXES: Final = ("ssl", "archive_")
"""Parameters that name the source's certificates, or would overwrite its external WAL archive."""
_RUNTIME_PARAMETERS: Final = frozenset({"hot_standby_feedback", "recovery_init_sync_method", "wal_recycle"})
"""Parameters that the agent sets for a while."""
_NODE_HBA_HEADING: Final = "\n# postgres.hba\n"


def check_server(server: ServerFacts) -> Iterator[Refusal]:
    """Yield the reasons in the source's settings and shared objects. The target inherits the settings."""
    if server.settings["wal_level"] != "logical":
        problem = f"wal_level is {server.settings['wal_level']}"
        yield Refusal(problem, "run `holdfast config set wal_level=logical` and `holdfast restart --rolling`")
    yield from check_convertible(server)
    for name in server.logical_slots:
        fix = "stop its consumer and drop it, and create a new slot on the target after the cutover"
        yield Refusal(f"logical slot {name} cannot be moved to another cluster", fix)


def check_convertible(server: ServerFacts) -> Iterator[Refusal]:
    """Yield the shared objects that pg_upgrade cannot handle."""
    for name in server.closed_databases:
        yield Refusal(f"database {name} accepts no connections", "drop it, or set ALLOW_CONNECTIONS true")
    for name in server.invalid_databases:
        yield Refusal(f"the DROP of database {name} was interrupted", "drop it again")
    for name in server.in_place_tablespaces:
        yield Refusal(f"tablespace {name} is inside the data directory", "move its objects to another, and drop it")
    for name in server.prepared_transactions:
        yield Refusal(f"prepared transaction {name} is open", "run COMMIT PREPARED or ROLLBACK PREPARED")


def describe_text_search(database: DatabaseFacts) -> Iterator[str]:
    """Yield a notice for each stored result of text search, whose stemming and case folding vary between versions."""
    for statement in database.text_search_repairs:
        yield (
            "the new version may normalize words differently, so that a search misses rows: "
            f"after the upgrade, run {statement} in database {database.name}"
        )


def check_database(database: DatabaseFacts, *, allow_materialized_views: bool) -> Iterator[Refusal]:
    """Yield the objects that pg_upgrade cannot handle, or that the application could not maintain."""
    for name in database.low_oid_tables:
        problem = f"table {name} in database {database.name} has an OID that makes pg_upgrade fail"
        yield Refusal(problem, "drop it. In database postgres, the agent creates it again")
    for name in () if allow_materialized_views else database.materialized_views:
        problem = f"materialized view {name} in database {database.name} cannot be refreshed during the upgrade"
        yield Refusal(problem, "drop it, or suspend its refreshes and give --allow-materialized-views")


def check_objects(database: DatabaseInventory) -> Iterator[tuple[str, str]]:
    """Yield the problem and the fix for each object that replication between the two clusters cannot handle."""
    for name in database.unlogged_relations:
        problem = f"relation {name} is unlogged, so its contents cannot be replicated"
        yield problem, "use ALTER TABLE ... SET LOGGED, or drop it until the upgrade has finished"
    for name in database.list_publications_of_new_table(NAME):
        problem = f"publication {name} would include the tables of the upgrade, which its subscribers lack"
        yield problem, "recreate it with a list of tables or schemas"
    for name in database.subscriptions:
        if name != NAME:
            problem = f"subscription {name} would write to whichever cluster is fenced"
            yield problem, "drop it until the upgrade has finished"
    for trigger in database.replica_event_triggers:
        problem = f"event trigger {trigger.name} would fire for the statements of the upgrade"
        yield problem, "use ALTER EVENT TRIGGER ... ENABLE instead of ENABLE ALWAYS or ENABLE REPLICA"


def check_installation(databases: Sequence[DatabaseFacts], new: InstallationFacts) -> Iterator[Refusal]:
    """Yield the extensions and locales that the new version lacks, or that would sort differently."""
    for database in databases:
        for name in sorted(set(database.extensions) - new.extensions):
            problem = f"extension {name} of database {database.name} is missing in the new installation"
            yield Refusal(problem, "install it on every host of the target, or drop it")
        for locale in database.locales:
            subject = f"the {locale.provider} locale {locale.name} of {locale.used_by}"
            if (locale.provider, locale.name) not in new.locale_versions:
                yield Refusal(f"{subject} is missing in the new installation", "install it on every host of the target")
            elif locale.version and (version := new.locale_versions[locale.provider, locale.name]) not in (
                None,
                locale.version,
            ):
                problem = f"{subject} has version {version} instead of {locale.version}, which can corrupt indexes"
                yield Refusal(problem, f"give the target's hosts the source's version of {locale.provider}")


def check_space(place: str, free_bytes: int, size_bytes: int) -> Iterator[Refusal]:
    """Require space for the data, and a fifth more for WAL and the new catalogs."""
    if free_bytes < (needed_bytes := size_bytes * 6 // 5):
        problem = f"{place} has {free_bytes // 2**20:,} MiB free, but needs {needed_bytes // 2**20:,} MiB"
        yield Refusal(problem, "free some space, or use a larger volume")


def build_initdb_options(server: ServerFacts, major: int) -> list[str]:
    """Return the options with which version ``major`` creates a cluster that pg_upgrade accepts for ``server``."""
    template = server.template
    options = [f"--username={server.bootstrap_superuser}", f"--encoding={template['encoding']}"]
    options += [f"--lc-collate={template['datcollate']}", f"--lc-ctype={template['datctype']}"]
    options.append(f"--wal-segsize={int(server.settings['wal_segment_size']) // 2**20}")
    if provider := {"i": "icu", "b": "builtin"}.get(template.get("datlocprovider") or ""):
        name = template.get("datlocale") or template.get("daticulocale")
        options += [f"--locale-provider={provider}", f"--{provider}-locale={name}"]
    if server.settings["data_checksums"] == "on":
        return [*options, "--data-checksums"]
    return [*options, "--no-data-checksums"] if major >= 18 else options


def split_parameters(
    server: ServerFacts, shared: Mapping[str, str], defaults: Mapping[str, str], excluded: Collection[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the target's cluster-wide parameters, and those of its ``postgresql.conf``.

    ``shared`` is the source's cluster-wide configuration, and ``defaults`` are the agent's. The values that override
    these on the primary become cluster-wide, because the target's nodes have configuration files of their own.
    """
    cluster_wide = {"wal_level": "logical"}
    base = {}
    for name, (value, file) in server.configured.items():
        if name in excluded or name.startswith(_HOST_SPECIFIC_PREFIXES):
            continue
        if name in shared or file == "postgresql.auto.conf":
            cluster_wide[name] = value
        elif file != "holdfast.conf":
            base[name] = value
        elif defaults.get(name) != value and name not in _RUNTIME_PARAMETERS:
            cluster_wide[name] = value
    return cluster_wide, base


def is_secret_of(stored: str, password: str) -> bool:
    """Return whether a value of ``pg_authid.rolpassword`` is a SCRAM secret of ``password``."""
    try:
        secret = ScramSecret.parse(stored)
    except ValueError:
        return False
    return derive_keys(password, secret.salt, secret.iterations).to_secret() == secret


def list_node_hba(server: ServerFacts) -> tuple[str, ...]:
    """Return the rules of ``postgres.hba`` on the source's primary."""
    lines = (line.strip() for line in server.hba.partition(_NODE_HBA_HEADING)[2].splitlines())
    return tuple(line for line in lines if line and not line.startswith("#"))


def has_same_node_hba(server: ServerFacts, target_hba: Sequence[str]) -> bool:
    """Return whether ``postgres.hba`` is the same on both sides, apart from comments and white space."""
    return _parse_hba(list_node_hba(server)) == _parse_hba(target_hba)


def _parse_hba(lines: Sequence[str]) -> list[object]:
    return list(split_records("\n".join(lines)).values())


def compare_hba(
    source: Sequence[str], target: Sequence[str], source_node: Sequence[str], target_node: Sequence[str]
) -> list[str]:
    """Describe how the HBA rules differ, given the cluster-wide ones and each primary's ``postgres.hba``.

    The target must have the source's ``postgres.hba`` as its own, or at the end of its cluster-wide rules.
    """
    complete = [*source, *source_node]
    if list(target) == complete:
        return []
    if list(target) == list(source):
        is_same = _parse_hba(source_node) == _parse_hba(target_node)
        return [] if is_same else ["postgres.hba differs between the primaries"]
    differences = [f'only the source has "{rule}"' for rule in source if rule not in target]
    differences += [f'only the target has "{rule}"' for rule in target if rule not in complete]
    return differences or ["their order differs, or the target has only a part of the source's postgres.hba"]


def check_authentication(
    server: ServerFacts, target_hba: Sequence[str], target_parameters: Mapping[str, object]
) -> Iterator[Refusal]:
    """Yield what logins need, but cannot be copied and is missing from the target's ``[postgres]`` settings."""
    if not has_same_node_hba(server, target_hba) and any(map(has_secret, list_node_hba(server))):
        problem = "the primary's postgres.hba has a password, which a copy in etcd would expose"
        yield Refusal(problem, "give every node of the target the same postgres.hba")
    words = [field[0].replace('"', "") for rule in split_records(server.hba).values() for field in rule[4:] if field]
    if not any(word == "cert" or word.startswith("clientcert=") for word in words):
        return
    present = {name.lower() for name, value in target_parameters.items() if value}
    for name in ("ssl_ca_file", "ssl_crl_file", "ssl_crl_dir"):
        if server.settings.get(name) and name not in present:
            problem = f"HBA rules require client certificates, but {name} is not copied to the target"
            yield Refusal(problem, "install the files and set it in postgres.parameters on every node of the target")


def adapt_policy(policy: Policy, nodes: Collection[str]) -> Policy:
    """Return the policy for a target with ``nodes``, whose agents add their own zones."""
    tags = {name: tags.model_copy(update={"zone": ""}) for name, tags in policy.nodes.items() if name in nodes}
    return policy.model_copy(update={"nodes": tags, "paused": False})
