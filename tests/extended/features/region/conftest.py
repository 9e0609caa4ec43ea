from tests.support.e2e.fixtures import (
    cluster,
    compiled_proxy,
    installation,
    parameters,
    pytest_runtest_protocol,
    running,
)

__all__ = ["cluster", "compiled_proxy", "installation", "parameters", "pytest_runtest_protocol", "running"]
