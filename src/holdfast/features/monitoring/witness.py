"""The facts about a witness's host."""

from holdfast.agent.assembly import WitnessAssembly
from holdfast.features.monitoring.doctor.service import build_route


def install(witness: WitnessAssembly) -> None:
    witness.routes.append(build_route(witness.settings))
