"""Settings of an earlier release that are accepted and ignored, so that its records and files remain valid."""

from collections.abc import Iterable, Mapping
from typing import Final, cast

_AUTOPREWARM: Final = "use the ramp and PostgreSQL's autoprewarm; see `holdfast manual admin/overload`"
_AUTOSCALING: Final = (
    "volumes no longer grow; use the alert HoldfastDiskFilling or your provider's autoscaling; "
    "see `holdfast manual admin/first-response`"
)
REMOVED_SETTINGS: Final = {
    "helper.ceiling_bytes": _AUTOSCALING,
    "helper.grow_script": _AUTOSCALING,
    "hooks.grow_script": _AUTOSCALING,
    "hooks.grow_volumes": _AUTOSCALING,
    "policy.prewarm_max_list_kib": _AUTOPREWARM,
    "policy.prewarm_mib_per_s": _AUTOPREWARM,
    "policy.seed_from_backup": "a new or reinitialized node always copies a running server",
    "proxy.server_sockets": "the proxy finds the socket of a local server itself; see `holdfast manual admin/pooling`",
    "timeouts.prewarm_timeout_ms": _AUTOPREWARM,
}
"""The alternative to each setting, by section and name. No guarantee may depend on one of them."""
_STORED_DEFAULTS: Final = {"prewarm_max_list_kib": 4096, "prewarm_mib_per_s": 0}
"""The values that the earlier release stored in every policy, although no operator had chosen them."""


def drop_removed_settings[T](section: str, values: T) -> T:
    """Return ``values`` without the removed settings of ``section``. Anything but a dict is returned as it is."""
    if not isinstance(values, dict):
        return values
    return cast(T, {name: value for name, value in values.items() if f"{section}.{name}" not in REMOVED_SETTINGS})


def describe_removed_settings(section: str, names: Iterable[str]) -> list[str]:
    """Return a message with the alternative for each of ``names`` that was removed from ``section``."""
    keys = (f"{section}.{name}" for name in names)
    return [f"{key} was removed and has no effect: {REMOVED_SETTINGS[key]}" for key in keys if key in REMOVED_SETTINGS]


def describe_stored_policy(values: Mapping[str, object]) -> list[str]:
    """Return the messages for the removed settings that an operator had changed."""
    return describe_removed_settings("policy", (name for name in values if values[name] != _STORED_DEFAULTS.get(name)))
