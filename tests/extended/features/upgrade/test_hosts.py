"""The documented upgrade on real hosts, which share no files and use TLS with two CAs."""

import os
import re

import pytest

from tests.support.installations import oldest_and_newest, readable
from tests.support.project_files import ROOT
from tests.support.provision.workstation import STEPS, TUTORIAL, WORKSTATION, Workstation, install_holdfast

VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="the installation switches between the users root and postgres"),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]
SECTION = (
    (ROOT / "docs/admin/major-upgrade.md").read_text().partition("## Upgrading on real hosts")[2].split("\n## ")[0]
)
PSQL = "PGPASSWORD=change-me psql -U app -Atqc"


def test_documented_steps_move_the_data_and_the_clients() -> None:
    addresses = dict(re.findall(r"--node ([\w-]+)=([\d.]+)", TUTORIAL + SECTION))
    old_bin_dir = readable(VERSIONS[0]).bin_dir
    with install_holdfast({**addresses, WORKSTATION: "10.0.9.10"}, bin_dirs=[old_bin_dir]) as bed:
        workstation = Workstation(bed)
        create, install, wait, connect = STEPS[:4]
        setting = f'bin_dir = "{old_bin_dir}"\\nparameters.wal_level = "logical"'
        old_version = f"sed -i '/^\\[postgres]/a {setting}' cluster/hosts/*/config/agent.toml\n"
        bed.hosts[WORKSTATION].run(create + old_version + install + wait + connect)
        workstation.run(f"{PSQL} 'alter table greetings add primary key (text)'")
        *preparation, cutover = re.findall(r"```sh\n(.*?)```", SECTION, re.DOTALL)

        for step in preparation:
            print(workstation.run(step))
        workstation.run(f"{PSQL} \"insert into greetings values ('replicated')\"")
        print(workstation.run(cutover))

        facts = "select count(*), current_setting('server_version_num')::int / 10000 from greetings"
        assert workstation.run(f'{PSQL} "{facts}"') == f"2|{VERSIONS[-1].major}\n"
        assert "serving" in workstation.attempt("holdfast status --config new/operator/holdfast.toml").stdout
