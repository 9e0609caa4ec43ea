"""The credentials of the proxies that run beside an application."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from holdfast.core.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class Sidecar(JsonRecord):
    """A line of ``api.sidecar_file``: one declaration, of which any number of instances may run."""

    name: str
    token: str = field(repr=False)
    """The bearer token for the agents, and the password for etcd."""
    roles: tuple[str, ...]


def format_sidecars(sidecars: Iterable[Sidecar]) -> str:
    return "".join(f"{sidecar.to_json().decode()}\n" for sidecar in sidecars)
