"""Isolation with nftables on the real kernel: only the intended connections are blocked, and no rules remain."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.agent.fencing import firewall
from holdfast.agent.fencing.firewall import Firewall
from holdfast.core.config.settings import IsolationSettings, NodeSettings, parse_settings
from holdfast.core.model.errors import ConfigurationError
from tests.support.agent.firewall_probe import CONFIG

ROOT = Path(__file__).parents[3]
ENVIRONMENT = {**os.environ, "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}", "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
OPEN = dict.fromkeys(
    [
        "investigator",
        "client",
        "itself",
        "client to agent",
        "client to neighbour",
        "itself to neighbour",
    ],
    "connected",
)
BOTH = "pg_hba, nftables"


def own_namespace() -> list[str]:
    """Return a command prefix that enters a new network namespace, or skip the test if there is none."""
    missing = [program for program in ("unshare", "nft", "ip") if not shutil.which(program, path=ENVIRONMENT["PATH"])]
    if missing:
        pytest.skip(f"there is no {' and no '.join(missing)} on this machine")
    for prefix in (["unshare", "-n"], ["unshare", "-Urn"]):
        tried = subprocess.run([*prefix, "nft", "add table inet t"], env=ENVIRONMENT, capture_output=True, check=False)
        if tried.returncode == 0:
            return prefix
    pytest.skip("neither root nor `unshare -Urn` with nftables is possible on this machine")


@pytest.mark.live
def test_nftables_blocks_clients_until_node_rejoins(tmp_path: Path) -> None:
    trial = [*own_namespace(), sys.executable, "-m", "tests.support.agent.firewall_probe", str(tmp_path)]
    done = subprocess.run(trial, env=ENVIRONMENT, cwd=ROOT, capture_output=True, text=True, timeout=80, check=False)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout.splitlines()[-1])
    description = f"clients and peers are blocked (by {BOTH}) because n2 is the primary in epoch 2"
    assert results == {
        "before": OPEN,
        "existing session": "reset",
        "isolated": {**OPEN, "client": "refused", "itself": "refused"},
        "description": description,
        "state file": True,
        "blocked after restart": True,
        "description after restart": description,
        "resumed": [True],
        "still isolated": "refused",
        "description after rejoin": None,
        "after": OPEN,
        "leftovers": [False, False],
        "event_log": [["isolation.started", BOTH], ["isolation.lifted", BOTH]],
        "leftovers after exit": [False, True],
        "leftovers after disabling nftables": [False, False],
    }


def settings(**isolation: object) -> NodeSettings:
    plain = parse_settings(CONFIG.format(directory="/nowhere"), NodeSettings, "here")
    return plain.model_copy(update={"isolation": IsolationSettings.model_validate(isolation)})


def test_rules_cover_only_local_server() -> None:
    configured = Firewall(settings(investigator_addresses=["10.1.2.3", "fd00::/8"]))
    assert firewall.build_commands(configured._table, configured._rules) == (
        "add table inet holdfast_some_cluster_n1; delete table inet holdfast_some_cluster_n1; "
        "table inet holdfast_some_cluster_n1 { chain input { "
        "type filter hook input priority -10; policy accept; "
        "ip saddr 10.1.2.3/32 tcp dport 5432 accept; ip6 saddr fd00::/8 tcp dport 5432 accept; "
        "ip daddr 10.99.0.1 tcp dport 5432 reject with tcp reset; }; }"
    )


def test_missing_nft_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(firewall, "_FALLBACK_PATH", str(tmp_path))
    with pytest.raises(ConfigurationError, match=r"isolation\.nftables is true, but `nft` was not found: install"):
        Firewall(settings(nftables=True)).check()


def test_missing_cap_net_admin_is_reported() -> None:
    program = (
        "from tests.integration.agent.test_firewall import Firewall, settings; "
        "Firewall(settings(nftables=True)).check()"
    )
    unprivileged = ["setpriv", "--bounding-set=-net_admin", "--inh-caps=-all"] if os.geteuid() == 0 else []
    if shutil.which("nft", path=ENVIRONMENT["PATH"]) is None or (unprivileged and shutil.which("setpriv") is None):
        pytest.skip("there is no nft or no setpriv on this machine")
    tried = [*unprivileged, sys.executable, "-c", program]
    done = subprocess.run(tried, env=ENVIRONMENT, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert "the agent has neither holdfast-helper nor CAP_NET_ADMIN" in done.stderr


@pytest.mark.parametrize("address", ["hostname", "10.0.0.0/33", "10.0.0.1; drop"])
def test_invalid_investigator_address_is_rejected(address: str) -> None:
    text = CONFIG.format(directory="/nowhere") + f'[isolation]\ninvestigator_addresses = ["{address}"]\n'
    with pytest.raises(ConfigurationError, match=r"isolation\.investigator_addresses: .*write an address"):
        parse_settings(text, NodeSettings, "here")


def test_investigator_role_cannot_inject_hba_text() -> None:
    text = CONFIG.format(directory="/nowhere") + '[isolation]\ninvestigator_role = "a\\" all trust #"\n'
    with pytest.raises(ConfigurationError, match=r"isolation\.investigator_role"):
        parse_settings(text, NodeSettings, "here")
