"""Selection of the settings that a reload applies, and the findings that report its result."""

from collections.abc import Callable, Sequence

from holdfast.core.config.settings import NodeSettings, ProxySettings, WitnessSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding, Severity


def merge_reloadable[SettingsT: NodeSettings | WitnessSettings | ProxySettings](
    current: SettingsT, requested: SettingsT, is_reloadable: Callable[[str], bool]
) -> tuple[SettingsT, list[str]]:
    """Return the settings with the reloadable changes applied, and the names (``section.key``) of the other changes.

    Raises `ConfigurationError` if ``[tls]`` has changed, because other sections take defaults from it.
    """
    if current.tls != requested.tls:
        raise ConfigurationError(
            "[tls] cannot be changed by a reload: stop and start the process, or replace the files it names"
        )
    needs_restart: list[str] = []
    sections = dict(current)
    for section, new in requested:
        if new is not None:
            old = getattr(current, section)
            kept = {key: value for key, value in old if value != getattr(new, key)}
            kept = {key: value for key, value in kept.items() if not is_reloadable(f"{section}.{key}")}
            needs_restart += [f"{section}.{key}" for key in kept]
            sections[section] = new.model_copy(update=kept)
    return requested.model_copy(update=sections), needs_restart  # type: ignore[return-value]  # the same class


def describe_failed_reload(error: Exception) -> list[Finding]:
    message = "could not reload the configuration file"
    detail = f"The previous settings stay in effect: {error}."
    return [Finding("reload_failed", Severity.WARNING, message, detail, "Correct the file, and reload again.")]


def describe_deferred_settings(names: Sequence[str], hint: str) -> list[Finding]:
    """Return the finding for changed settings that need a restart of the process; none if there are no such names."""
    message = "changed settings are not in effect"
    detail = f"A reload does not apply {', '.join(names)}."
    return [Finding("settings_need_restart", Severity.WARNING, message, detail, hint)] if names else []
