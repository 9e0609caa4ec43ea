"""Faults that are derived from the files of ``holdfast init``, so that a new service, port or secret is covered."""

import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any

from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.hosts.host import Host

Undo = Callable[[], object]

_PORT = re.compile(r"^(?:\w*port = |ETCD_LISTEN_\w+=.*:)(\d+)$", re.MULTILINE)
_INSTALLED = {"config": "/etc/holdfast", "vip": "/etc/holdfast-vip"}
_TABLE = "ip latent_fault"


class Role(StrEnum):
    """The function of a host when a fault is injected."""

    PRIMARY = "primary"
    STANDBY = "standby"
    """The standby without the virtual address, on which nothing depends yet."""
    OTHER = "other-standby"


@dataclass(frozen=True, slots=True)
class LatentFault:
    """A fault of one host, or between two."""

    kind: str
    part: str
    roles: tuple[Role, ...]
    pattern: str
    """A regular expression for the words with which a finding names the part."""
    inject: Callable[[Sequence[Host]], Undo]
    """Blocks, and raises `HostEnvironmentError`."""

    @property
    def name(self) -> str:
        return f"{self.kind} {self.part} {'/'.join(self.roles)}"

    def is_named_by(self, finding: Mapping[str, Any], host_names: Sequence[str]) -> bool:
        """Return whether a finding of ``status --json`` fails the command, and names a host and the part."""
        text = " ".join(finding[key] for key in ("subject", "message", "detail"))
        names_host = any(re.search(rf"\b{re.escape(name)}\b", text) for name in host_names)
        # A hint that is the same for all causes must not count, but only a hint has the path of a file.
        names_file = self.kind == "file" and self.part in finding["hint"]
        names_part = names_file or re.search(self.pattern, text, re.IGNORECASE) is not None
        return finding["severity"] in ("alarm", "error") and names_host and names_part


def derive_faults(directory: Path) -> list[LatentFault]:
    """Return the faults for the output of ``holdfast init --vip`` for one node. Symmetric ones appear once."""
    return [*_derive_services(directory), *_derive_ports(directory), *_derive_files(directory)]


def _derive_services(directory: Path) -> Iterator[LatentFault]:
    for unit in sorted(directory.glob("systemd/*.service")):
        pattern = unit.stem.removeprefix("holdfast-").replace("vip", "virtual address")
        for role in (Role.STANDBY, Role.PRIMARY):
            yield LatentFault("service", unit.stem, (role,), pattern, partial(_stop_service, unit.stem))


def _derive_ports(directory: Path) -> Iterator[LatentFault]:
    configuration = "\n".join(path.read_text() for path in directory.glob("config/*") if _is_configuration(path))
    matches = {port: f"tcp dport {port}" for port in sorted(_PORT.findall(configuration))}
    matches["VRRP"] = "ip protocol 112"
    for part, match in matches.items():
        pattern = part.replace("VRRP", "VRRP|virtual address")
        for roles in ((Role.STANDBY, Role.OTHER), (Role.STANDBY, Role.PRIMARY)):
            yield LatentFault("port", part, roles, pattern, partial(_block, match))


def _derive_files(directory: Path) -> Iterator[LatentFault]:
    for source, target in _INSTALLED.items():
        for path in sorted((directory / source).iterdir()):
            if _is_configuration(path):
                continue
            installed = f"{target}/{path.name}"
            word = "certificate" if path.suffix else "token" if "token" in path.name else "password"
            pattern = f"{re.escape(installed)}|{word}"
            for role in (Role.STANDBY, Role.PRIMARY):
                yield LatentFault("file", installed, (role,), pattern, partial(_replace_file, installed))


def _is_configuration(path: Path) -> bool:
    return path.suffix in (".toml", ".env")


def _stop_service(unit: str, hosts: Sequence[Host]) -> Undo:
    (host,) = hosts
    host.run(f"systemctl stop {unit}")
    return partial(host.run, f"systemctl start {unit}")


def _block(match: str, hosts: Sequence[Host]) -> Undo:
    for host, peer in permutations(hosts):
        chain = f"type filter hook input priority 0; ip saddr {peer.address} {match} drop;"
        host.run(f"nft 'table {_TABLE} {{ chain input {{ {chain} }}; }}'")

    def undo() -> None:
        for host in hosts:
            host.run(f"nft 'add table {_TABLE}; delete table {_TABLE}'")  # a reboot has deleted it already

    return undo


def _replace_file(installed: str, hosts: Sequence[Host]) -> Undo:
    """Overwrite a file with the well-formed one of another cluster, and tell no process."""
    (host,) = hosts
    path = host.path(installed)
    original = path.read_text()
    authority = CertificateAuthority.create("other")
    issued = authority.issue(host.name, [host.address])
    by_suffix = {".crt": issued.certificate_pem, ".key": issued.key_pem, "": f"{secrets.token_hex(24)}\n"}
    path.write_text(authority.certificate_pem if path.stem == "ca" else by_suffix[path.suffix])
    return partial(path.write_text, original)
