"""Argument validation and output of `holdfast lab drill`."""

import json
from pathlib import Path

import pytest

from tests.support.cli.runner import holdfast


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("host-loss", "--hard"), "primary-crash on loopback"),
        (("host-loss", "--nodes", "5"), "primary-crash on loopback"),
        (("host-loss", "--on", "loopback"), "requires simulated hosts"),
        (("all", "--dir", "somewhere"), "requires simulated hosts"),
        (("primary-crash", "--runs", "2", "--on", "loopback"), "--runs requires simulated hosts"),
        (("primary-crash", "--runs", "0"), "--runs"),
        (("host-loss", "--crashes", "2"), "--crashes is for transaction-replay"),
        (("host-loss", "--switchovers", "2"), "--switchovers is for applications"),
        (("host-loss", "--trial", "on-1"), "--trial is for the drills of the shop"),
        (("shop-flood",), "unknown drill 'shop-flood'; choose from shop-"),
        (("flood",), "choose from primary-crash, host-loss"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: tuple[str, ...], message: str) -> None:
    process = holdfast("lab", "drill", "run", *arguments)
    assert process.returncode == 2
    assert message in " ".join(process.stderr.split())


def test_empty_history_prints_hint_or_empty_json(tmp_path: Path) -> None:
    assert "drill run all" in holdfast("lab", "drill", "history", "--report", tmp_path).stdout
    assert json.loads(holdfast("lab", "drill", "history", "--report", tmp_path, "--json").stdout) == {"runs": []}


def test_list_describes_every_drill() -> None:
    drills = json.loads(holdfast("lab", "drill", "list", "--json").stdout)
    assert len({drill["name"] for drill in drills}) == len(drills) > 30
    assert all(drill["fault"] and drill["proves"] and drill["title"] for drill in drills)
