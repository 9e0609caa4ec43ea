"""A rewind after an upgrade in place."""

import pytest

from holdfast.features.upgrade.local.directories import RETIRED_DIR, UPGRADE_DIR
from holdfast.system.files import make_directory
from tests.integration.postgres.test_rejoin import diverged_pair
from tests.support.postgres.lab import Lab, ignore_progress

pytestmark = pytest.mark.live


async def test_rewind_does_not_write_through_the_links_that_an_upgrade_has_left(lab: Lab) -> None:
    old, _ = await diverged_pair(lab)
    ((path,),) = await lab.execute("b", "SELECT pg_relation_filepath('pg_am')")
    table = lab.data_dir("a") / path
    content = table.read_bytes()
    # Their place in a data directory that is a mount point. Those of a node that was cloned since are outdated.
    linked, outdated = (lab.data_dir(node) / UPGRADE_DIR / RETIRED_DIR / path for node in "ab")
    for file in (linked, outdated):
        make_directory(file.parent, old.instance.user)
    linked.hardlink_to(table)
    outdated.write_bytes(bytes(len(content)))
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert table.read_bytes() == content
