"""The objects of the fixture database that an upgrade refuses."""

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, create_fixture_database
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live


@pytest.mark.extended
async def test_major_upgrade_refuses_the_objects_that_it_cannot_replicate(lab: Lab) -> None:
    primary = (await lab.primary()).instance.build_superuser_conninfo()
    await create_fixture_database(primary)
    async with ReplicatedDatabases.open(primary, FIXTURE_DATABASE) as source:
        problems = " ".join(refusal.problem for refusal in await source.find_refusals())
    for name in ("public.staging", "all_tables", "upstream", "log_ddl_always"):
        assert f" {name} " in problems
    async with CopySource.open(make_conninfo(primary, dbname=FIXTURE_DATABASE)) as inspected:
        assert (await inspected.read_server()).tablespaces == (f"{lab.data_dir('a')}.fixture_space",)
        assert (await inspected.read_database()).materialized_views == ("public.order_counts",)
