"""The result of a `HazardsBuilder`, without an event loop."""

from holdfast.proxy.protocol.stateful_objects import Hazards, HazardsBuilder


def build_hazards(builder: HazardsBuilder) -> Hazards:
    steps = builder.build()
    try:
        while True:
            next(steps)
    except StopIteration as end:
        hazards: Hazards = end.value
    return hazards
