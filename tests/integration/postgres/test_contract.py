"""The PostgreSQL contracts, run against both real servers and the simulator's model."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.postgres.installation import Installation
from tests.support.postgres.contracts import CONTRACTS, Contract
from tests.support.postgres.lab import Lab
from tests.support.postgres.model_environment import ModelEnvironment
from tests.support.postgres.real_environment import RealEnvironment

SEEDS = 25


class ContractRunner:
    """Runner that shares three servers between contracts and replaces them after a failure."""

    def __init__(self, installation: Installation, template: Path, runner: asyncio.Runner) -> None:
        self._installation = installation
        self._template = template
        self._runner = runner
        self._env: RealEnvironment | None = None

    def check(self, contract: Contract) -> None:
        if self._env is None:
            self._env = RealEnvironment(Lab(self._installation, self._template), self._runner)
        env = self._env
        try:
            env.run(contract(env))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        env, self._env = self._env, None
        if env is not None:
            self._runner.run(env.close())


@pytest.fixture(scope="module")
def contract_runner(installation: Installation, template: Path) -> Iterator[ContractRunner]:
    with asyncio.Runner() as runner:
        contract_runner = ContractRunner(installation, template, runner)
        yield contract_runner
        contract_runner.close()


@pytest.mark.live
@pytest.mark.parametrize("contract", CONTRACTS, ids=lambda contract: contract.__name__)
def test_real_server_satisfies_contract(contract_runner: ContractRunner, contract: Contract) -> None:
    contract_runner.check(contract)


@pytest.mark.parametrize("contract", CONTRACTS, ids=lambda contract: contract.__name__)
def test_model_satisfies_contract(contract: Contract) -> None:
    for seed in range(SEEDS):
        env = ModelEnvironment(seed)
        try:
            env.run(contract(env))
        finally:
            env.end()


def test_model_satisfies_all_contracts_in_sequence() -> None:
    for seed in range(SEEDS):
        env = ModelEnvironment(seed)
        try:
            for contract in CONTRACTS:
                env.run(contract(env))
        finally:
            env.end()
