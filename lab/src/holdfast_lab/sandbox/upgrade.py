"""The target of a sandbox's major upgrade: a second sandbox, inside the directory of the first."""

import re
from dataclasses import replace

from holdfast.postgres.installation import Installation
from holdfast.system.files import write_durably
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.companion import create_companion, derive_file
from holdfast_lab.sandbox.layout import ClusterLayout, ServerProgram


def create_target(source: LocalCluster, installation: Installation) -> LocalCluster:
    """Create the target's directory, with the source's secrets and CA. Its agents will wait for a cluster."""
    version = ".".join(map(str, installation.version))
    file = replace(
        derive_file(source, re.sub(r"(-pg\d+)?\Z", "", source.name)[:24] + f"-pg{installation.major}"),
        postgresql=ServerProgram(version, installation.source, str(installation.bin_dir)),
        parameters={},  # they become cluster-wide, except those that the new version lacks
    )
    return create_companion(source, source.layout.upgrade_target, file)


def retire(source: LocalCluster) -> None:
    """Make the source's directory stand for the target."""
    write_durably(source.layout.retired_marker, b"", None)


def inherit_ports(layout: ClusterLayout) -> None:
    """Give a stopped cluster the client ports of the retired one that it has replaced, once that has stopped too."""
    retired = ClusterLayout(layout.root.parent)
    if retired.upgrade_target != layout or not retired.retired_marker.exists():
        return
    previous = LocalCluster(retired, retired.load())
    current = LocalCluster(layout, layout.load())
    inherited = layout.root / "inherited-ports"
    if not (inherited.exists() or previous.is_running() or current.is_running()):
        ports = replace(current.file.ports, write=previous.file.ports.write, read=previous.file.ports.read)
        layout.save(replace(current.file, ports=ports))
        inherited.touch()  # `holdfast up --port` can change them from now on
