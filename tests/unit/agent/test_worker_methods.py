"""The methods that commands may call in a worker. Tests with a stand-in for the worker cannot notice an omission."""

import inspect

from holdfast.agent.worker import ALLOWED_METHODS

AGENT_ONLY = {
    "CopySource.fetch",
    "ReplicatedDatabases.advance_idle_slots",
    "ReplicatedDatabases.read_settlement",
    "ReplicatedDatabases.settle_publishers",
}


def test_every_public_method_is_allowed_or_reserved_for_the_agent() -> None:
    omitted = {
        method.__qualname__
        for cls, allowed in ALLOWED_METHODS.items()
        for name, method in vars(cls).items()
        if inspect.iscoroutinefunction(method) and not name.startswith("_") and method not in allowed
    }
    assert omitted == AGENT_ONLY
