"""A witness's answer that it has no lost transactions and no captures, which differs from a refusal."""

from holdfast.agent.assembly import WitnessAssembly
from holdfast.features.incident.capture import service as capture
from holdfast.features.incident.lost import service as lost


def install(witness: WitnessAssembly) -> None:
    witness.routes += lost.build_routes(None)
    witness.routes += capture.build_routes(None, witness.settings.witness.name)
