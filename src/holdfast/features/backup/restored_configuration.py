"""The configuration of a restored cluster: the source's, without what cannot or must not be used on new hosts."""

import re
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.hba import build_rejection, has_secret, normalize_rule
from holdfast.features.backup.portable_settings import find_rejected, join_settings, omit_source_only, split_settings
from holdfast.ha.policy_validation import validate_policy
from holdfast.postgres.config import DEFAULTS, MANAGED_SETTINGS, STRIPPED_SETTINGS, RuntimeConfig, parse_settings_file
from holdfast.postgres.config_check import AUTO_CONF_FILE, check_configuration
from holdfast.postgres.config_files import ServerFiles, render_settings
from holdfast.postgres.instance import Instance
from holdfast.system.files import write_durably

_OVERRIDDEN: Final = frozenset({*DEFAULTS, "wal_level", "synchronous_commit"})
"""Parameters that have no effect in ``postgresql.conf``, because the agent always sets them."""
_SOURCE_ONLY_POLICY: Final = ("paused", "game_day_faults", "game_day_schedule")
_HBA_OPTIONS: Final = re.compile(r"\s*[^\s=]*=.*")
"""They may contain a password."""


def adapt_policy(policy: Policy, settings: NodeSettings) -> tuple[Policy, list[str]]:
    """Return the policy for the new cluster, and the settings that were left out, as ``name = value``."""
    nodes = settings.cluster.nodes or (settings.node.name,)
    # The agents publish their own zones.
    tags = {name: tags.model_copy(update={"zone": ""}) for name, tags in policy.nodes.items() if name in nodes}
    defaults = {name: value for name, value in DEFAULT_POLICY if name in _SOURCE_ONLY_POLICY}
    adapted = policy.model_copy(update={"nodes": tags, **defaults})
    if not adapted.is_promotable(settings.node.name):
        adapted = adapted.with_changes({"nodes": {settings.node.name: {"promotable": None}}})
    if validate_policy(adapted.with_changes({"synchronous_node_count": None}), nodes):
        adapted = adapted.with_changes({"nodes": {name: {"promotable": None} for name in tags}})
    if validate_policy(adapted, nodes):
        adapted = adapted.with_changes({"synchronous_node_count": None})
    kept = adapted.flatten()
    omitted = {name: value for name, value in policy.get_non_default_values().items() if kept.get(name) != value}
    return adapted, [f"{name} = {value}" for name, value in omitted.items() if not name.endswith(".zone")]


def convert_backup_files(files: ServerFiles) -> ServerFiles:
    """Return the configuration that a backup's own files describe, for a repository that has stored none."""
    defaults = {**DEFAULTS, "wal_level": "replica", "synchronous_commit": "on"}
    own = {n: v for n, v in files.parameters.items() if v != defaults.get(n) and n not in MANAGED_SETTINGS}
    return replace(files, parameters=own)


class ConfigurationInstaller:
    """Writer of the source's ``files`` into the stopped first node. It checks them with trial starts of the server."""

    def __init__(self, instance: Instance, files: ServerFiles) -> None:
        self._instance = instance
        self._files = files
        self.notes = [
            f"{path} of the source is not in the repository: set its content again" for path in files.unreadable
        ]

    async def install(self, previous: ClusterConfig, prepared_count: int) -> ClusterConfig:
        """Write the node's files, and return the cluster-wide configuration, which continues ``previous``.

        Raises `HoldfastError` and OSError.
        """
        instance = self._instance
        instance.configuration.tls.install()
        items = self._list_items(previous)
        rejected = await find_rejected(items, lambda kept: self._find_error(self._write_layers(kept), ()))
        self.notes += [
            f"parameter {name} was left out or shortened: {error}" for (_, name, _), error in rejected.items()
        ]
        items = [item for item in items if item not in rejected]
        limit = {name: value for _, name, value in items}.get("max_prepared_transactions", "0")
        if limit.isdecimal() and int(limit) < prepared_count:  # the server would not start
            items = [item for item in items if item[1] != "max_prepared_transactions"]
            items.append(("parameters", "max_prepared_transactions", str(prepared_count)))
        parameters = self._write_layers(items)
        ident = "".join(f"{line}\n" for line in self._files.ident if not re.fullmatch(r"include\w* +\S+", line))
        write_durably(instance.layout.data_dir / "pg_ident.conf", ident, instance.user)
        hba = await self._select_hba(parameters)
        config = previous.revise(parameters, hba, "holdfast restore", round(time.time() * 1000))
        instance.configuration.configure(instance.settings, config)
        instance.configuration.write(RuntimeConfig())
        return config

    def _list_items(self, previous: ClusterConfig) -> list[tuple[str, str, str]]:
        """Return the layer, name and value of each parameter that may be carried over, and note the others."""
        files = self._files
        own = self._instance.configuration.node_parameters
        shared = {name: value for name, value in files.parameters.items() if name not in own}
        shared |= {name: value for name, value in previous.parameters.items() if name in own}
        if files.auto.get("wal_level", "").lower() == "logical":
            shared["wal_level"] = "logical"
        layers = {
            "base": {name: value for name, value in files.base.items() if name not in _OVERRIDDEN},
            "parameters": shared,
            "auto": {name: value for name, value in files.auto.items() if name not in STRIPPED_SETTINGS},
        }
        written = dict(parse_settings_file(self._instance.configuration.render(RuntimeConfig())))
        differing = {name: value for name, value in files.effective.items() if written.get(name) != value}
        if omitted := sorted(n for n in differing if n in MANAGED_SETTINGS or n not in omit_source_only(differing)):
            self.notes.append(
                f"parameters of the source's hosts, or that Holdfast manages, were left out: {', '.join(omitted)}"
            )
        if replaced := sorted(differing.keys() & own.keys() - files.auto.keys()):
            self.notes.append(f"postgres.parameters of this node overrides the source's {', '.join(replaced)}")
        return [
            (layer, name, value)
            for layer, settings in layers.items()
            for name, value in split_settings(omit_source_only(settings))
            if name not in MANAGED_SETTINGS
        ]

    def _write_layers(self, items: Sequence[tuple[str, str, str]]) -> dict[str, str]:
        """Write the operator's two files, and return the cluster-wide parameters."""

        def select(wanted: str) -> dict[str, str]:
            return join_settings([(name, value) for layer, name, value in items if layer == wanted])

        for layer, file in (("base", "postgresql.conf"), ("auto", AUTO_CONF_FILE)):
            write_durably(self._instance.layout.data_dir / file, render_settings(select(layer)), self._instance.user)
        return select("parameters")

    async def _select_hba(self, parameters: dict[str, str]) -> list[str]:
        """Return the cluster-wide rules. Omitting a single rule could admit its clients through a later one."""
        rules = list(self._files.hba)
        own = list(map(normalize_rule, self._instance.settings.hba))
        normalized = list(map(normalize_rule, rules))
        if own and normalized[-len(own) :] == own:
            del rules[-len(own) :]
        elif rules and set(own) - set(normalized):
            self.notes.append("postgres.hba of each node follows the source's HBA rules, and may admit more clients")
        rejected = await find_rejected(rules, lambda kept: self._find_error(parameters, kept)) if rules else {}
        exposed = (
            "its password would be readable in etcd; put it and the later rules into postgres.hba on every node, "
            "and then remove their cluster-wide versions with `holdfast config unset --hba`"
        )
        rejected = dict.fromkeys(filter(has_secret, rules), exposed) | rejected
        for index, rule in enumerate(rules):
            if rule not in rejected:
                continue
            subject = f"HBA rule '{_HBA_OPTIONS.sub('', rule)}'"
            rejection = build_rejection(rule)
            if rejection is None or await self._find_error(parameters, [rejection]):
                self.notes.append(f"{subject} and all later ones were left out: {rejected[rule]}")
                return rules[:index]
            self.notes.append(f"{subject} now rejects its clients: {rejected[rule]}")
            rules[index] = rejection
        return rules

    async def _find_error(self, parameters: dict[str, str], hba: Sequence[str]) -> str | None:
        instance = self._instance
        try:
            writer = instance.configuration.preview(instance.settings, ClusterConfig(parameters, tuple(hba)))
            await check_configuration(instance, writer, instance.installation)
        except ConfigurationError as error:
            return str(error)
        return None
