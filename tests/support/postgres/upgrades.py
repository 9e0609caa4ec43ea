"""Fixtures for the conversion of servers from the oldest installed version to the newest."""

from collections.abc import AsyncIterator

import pytest

from holdfast.core.config.settings import ApiSettings, DcsSettings, NodeIdentity, NodeSettings
from holdfast.core.model.cluster_state import NO_QUORUM
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.installation import Installation
from holdfast.postgres.server import Server
from tests.support.ci import NOT_APPLICABLE
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import Lab


@pytest.fixture
def new() -> Installation:
    installations = oldest_and_newest()
    if len({installation.major for installation in installations}) < 2:
        pytest.skip(f"{NOT_APPLICABLE}only one major version of PostgreSQL is tested")
    return readable(installations[-1])


@pytest.fixture
async def lab(new: Installation) -> AsyncIterator[Lab]:
    laboratory = Lab(readable(oldest_and_newest()[0]))
    try:
        yield laboratory
    finally:
        await laboratory.close()


def build_settings(lab: Lab, node: str) -> NodeSettings:
    return NodeSettings(
        node=NodeIdentity(name=node, state_dir=lab.root / node / "state"),
        postgres=lab.settings_of(node),
        api=ApiSettings(port=1, token_file=lab.settings_of(node).superuser_password_file),
        dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
    )


async def start_primary(lab: Lab, node: str) -> Server:
    """Start an existing data directory with the programs of ``lab``."""
    server = lab.server(node)
    await server.start(standby=False)
    await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    await server.set_quorum(NO_QUORUM)
    return server
