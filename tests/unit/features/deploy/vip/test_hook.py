"""The hook of a virtual address, as a real script whose provider is a file."""

import os
from collections.abc import AsyncIterator
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.timeouts import VipTimeouts
from holdfast.features.deploy.vip import hook
from holdfast.features.deploy.vip.health_request import is_serving_holder
from tests.support.proxy.cluster import until

OWN = IPv4Address("10.0.0.1")


@pytest.fixture
async def route(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[hook.ProviderRoute]:
    async def may_move(held_s: float) -> bool:
        return True

    async def is_served_elsewhere() -> bool:
        return is_serving_holder((tmp_path / "peer").read_bytes())

    (tmp_path / "peer").touch()
    monkeypatch.setattr(hook, "resolve_protected", Path)
    script = tmp_path / "hook"
    script.write_text(f'#!/bin/sh\ncd "{tmp_path}"\n. "./$1"\n')
    script.chmod(0o700)
    (tmp_path / "show").write_text("test -e moved && echo here || echo elsewhere")
    (tmp_path / "move").write_text("touch moved")
    timeouts = VipTimeouts(hook_s=0.5, hook_check_s=0.02, hook_failure_s=0.1)
    made = hook.ProviderRoute(script, IPv4Address("10.9.0.1"), may_move, is_served_elsewhere, timeouts)
    yield made
    await made.stop()


async def test_hook_that_others_can_change_is_not_run(tmp_path: Path) -> None:
    os.chmod(tmp_path, 0o777)
    (tmp_path / "hook").symlink_to("/bin/true")
    with pytest.raises(HostEnvironmentError, match="other than root"):
        await hook.run_hook(tmp_path / "hook", "show", timeout_s=10)


@pytest.mark.parametrize("part", ["link", "real", "real/hook"])
@pytest.mark.parametrize(("uid", "mode"), [(1, 0o755), (0, 0o775), (0, 0o757)])
def test_link_target_and_their_directories_must_all_belong_to_root(
    tmp_path: Path, part: str, uid: int, mode: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("link", "real"):
        (tmp_path / name).mkdir()
    (tmp_path / "link/hook").symlink_to(tmp_path / "real/hook")
    statuses: dict[Path, SimpleNamespace] = {}
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", lambda path: statuses.get(path, SimpleNamespace(st_uid=0, st_mode=0o755)))
        with pytest.raises(FileNotFoundError):
            hook.resolve_protected(tmp_path / "link/hook")
        (tmp_path / "real/hook").touch()
        assert hook.resolve_protected(tmp_path / "link/hook") == tmp_path / "real/hook"
        statuses[tmp_path / part] = SimpleNamespace(st_uid=uid, st_mode=mode)
        with pytest.raises(HostEnvironmentError, match=f"{part}$"):
            hook.resolve_protected(tmp_path / "link/hook")


@pytest.mark.parametrize(
    ("script", "problem"), [("exit 3", "status 3"), ("sleep 600", "did not finish"), ("true", "no effect")]
)
async def test_failed_move_is_reported_and_repeated(
    route: hook.ProviderRoute, tmp_path: Path, script: str, problem: str
) -> None:
    (tmp_path / "move").write_text(script)
    await route.follow(OWN, is_holder=True)
    await until(lambda: route.has_failed)
    assert problem in str(route.problem)
    assert not route.is_delivered
    (tmp_path / "move").write_text("touch moved")
    await until(lambda: route.is_delivered and not route.has_failed and route.problem is None)


async def test_unknown_answer_is_reported_but_does_not_move_the_address(
    route: hook.ProviderRoute, tmp_path: Path
) -> None:
    await route.follow(OWN, is_holder=True)
    await until(lambda: route.is_delivered)
    (tmp_path / "show").write_text("echo maybe")
    await until(lambda: "neither" in str(route.problem))
    assert route.is_delivered
    assert not route.has_failed


@pytest.mark.parametrize(
    "change",
    [("{", ""), ("null", '"not delivered"'), ('serving": true', 'serving": false'), ('er": true', 'er": false')],
)
async def test_address_is_left_to_another_holder_only_while_it_serves(
    route: hook.ProviderRoute, tmp_path: Path, change: tuple[str, str]
) -> None:
    page = '{"serving": true, "virtual_address": {"is_holder": true, "problem": null}}'
    await route.follow(OWN, is_holder=True)
    await until(lambda: route.is_delivered)
    (tmp_path / "peer").write_text(page)
    (tmp_path / "moved").unlink()
    await until(lambda: "another holder" in str(route.problem))
    assert not (tmp_path / "moved").exists()
    (tmp_path / "peer").write_text(page.replace(*change))
    await until(lambda: route.is_delivered and route.problem is None)


async def test_former_holder_kills_its_hook(route: hook.ProviderRoute, tmp_path: Path) -> None:
    (tmp_path / "move").write_text("sleep 600 & echo $! > new; mv new pid; wait")
    await route.follow(OWN, is_holder=True)
    await until((tmp_path / "pid").exists)
    await route.follow(OWN, is_holder=False)

    def has_ended() -> bool:
        try:
            return psutil.Process(int((tmp_path / "pid").read_text())).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    await until(has_ended)
