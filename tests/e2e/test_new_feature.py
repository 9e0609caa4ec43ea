"""The feature that CONTRIBUTING.md adds works, without a change in the core."""

import json
import re
import shutil
import textwrap
from pathlib import Path

import pytest

from holdfast.system.waiting import Wait
from tests.support.e2e.fixtures import TIMEOUT_S
from tests.support.e2e.releases import CURRENT, Release, run_release
from tests.support.project_files import ROOT

GUIDE = (ROOT / "CONTRIBUTING.md").read_text().partition("## Adding a feature")[2].partition("\n## ")[0]


def follow_guide(clone: Path) -> None:
    ((name, path),) = re.findall(r'Add the line `"(\w+)",` to `FEATURES` in `(features/__init__.py)`', GUIDE)
    listing = clone / "src/holdfast" / path
    listing.write_text(listing.read_text().replace("\n)\n", f'\n    "{name}",\n)\n'))
    directory = listing.with_name(name)
    directory.mkdir()
    for file, code in re.findall(r"```python\n +# (\S+)\n(.*?) +```", GUIDE, re.DOTALL):
        assert (clone / file).parent == directory
        (clone / file).write_text(textwrap.dedent(code))


async def test_new_feature_has_its_setting_service_finding_and_command(
    open_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = Release(CURRENT.version, shutil.copytree(CURRENT.sources, open_path / "src"))
    follow_guide(open_path)
    ((variable, value),) = re.findall(r"(HOLDFAST__\w+)=(\d+) ./holdfast up", GUIDE)
    monkeypatch.setenv(variable, value)
    async with run_release(release, open_path) as cluster:
        root = cluster.layout.root
        wait = Wait(TIMEOUT_S)
        while json.loads(await release.run(root, "size --json"))["nodes"] != list(cluster.nodes):
            assert await wait.pause(), "the warning was not reported for every node"
        assert await release.run(root, "size") == "over the limit: n1, n2, n3\n"
        status = await release.run(root, "status", (0, 1))
        assert "WARNING n2: the databases exceed size.max_bytes [size_exceeded]" in status
        assert "check tuning" in status.partition("[size_exceeded]")[2].splitlines()[1]
