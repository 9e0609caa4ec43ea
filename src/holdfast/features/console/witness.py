"""The console on a witness, which starts a collector process while there are viewers."""

from holdfast.agent.assembly import WitnessAssembly
from holdfast.api.collector import Collector
from holdfast.features.console.service import ConsoleService
from holdfast.features.console.site import build_site


def install(witness: WitnessAssembly) -> None:
    settings = witness.settings
    collector = Collector(settings, "holdfast.features.console.collector")
    witness.site = build_site(witness.get_topology, settings.api.scheme)
    witness.routes += ConsoleService(settings, witness.get_topology, collector).routes
