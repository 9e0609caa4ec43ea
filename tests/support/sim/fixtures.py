"""Fixture that silences simulated agents and defers garbage collection to the end of each test."""

import gc
from collections.abc import Iterator

import pytest
import structlog


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("critical"))
    gc.disable()
    yield
    gc.enable()
    gc.collect(1)  # everything from the test is still young; a full collection takes longer than most tests
    structlog.reset_defaults()
