"""The check of a new node's host against the extensions and tablespaces of the cluster."""

from pathlib import Path
from typing import Any

import pytest

from holdfast.agent import inventory_routes
from holdfast.agent.inventory_routes import build_inventory_routes
from holdfast.api.inventory import HostCheck, HostRequirements
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.postgres import volumes
from tests.support.agent.context import fake, returning
from tests.support.cli.cluster import build_request
from tests.support.simulated_time import in_simulated_time

INSTALLATIONS = {
    17: fake(major=17, list_extensions=lambda: ["hstore"]),
    18: fake(major=18, list_extensions=lambda: ["citext"]),
}
INSTANCE = fake(
    installation=INSTALLATIONS[17], settings=None, state_dir=None, layout=None, build_superuser_conninfo=str
)


@pytest.fixture(autouse=True)
def _installations(monkeypatch: pytest.MonkeyPatch) -> None:
    def require(settings: object, state_dir: object, major: int) -> Any:
        if major != 18:
            raise HostEnvironmentError(f"no {major}")
        return INSTALLATIONS[major]

    monkeypatch.setattr(inventory_routes, "require_installation", require)
    monkeypatch.setattr(inventory_routes, "run_in_thread", returning(lambda function, *args: function(*args)))


async def check(requirements: HostRequirements) -> HostCheck:
    response: Any = await build_inventory_routes(INSTANCE)[-1].handler(build_request("POST", requirements.to_json()))
    return HostCheck.from_json(response.body)


@pytest.mark.parametrize(
    ("major", "expected"),
    [
        (None, HostCheck(["citext"], [], 17)),
        (17, HostCheck(["citext"], [], 17)),
        (18, HostCheck(["hstore"], [], 18)),
        (19, HostCheck([], ["no 19"])),
    ],
)
@in_simulated_time
async def test_extensions_are_looked_up_in_the_required_version(major: int | None, expected: HostCheck) -> None:
    assert await check(HostRequirements(["hstore", "citext"], [], major)) == expected


@pytest.mark.parametrize("is_former_member", [False, True])
@in_simulated_time
async def test_each_location_that_a_clone_could_not_create_is_reported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_former_member: bool
) -> None:
    def require_exclusive(layout: object, target: volumes.Volumes, *_: object) -> None:
        if error := {"shared": HostEnvironmentError("shared"), "failing": OSError()}.get(
            target.tablespaces["new"].name
        ):
            raise error

    (tmp_path / "foreign").mkdir()
    monkeypatch.setattr(volumes, "find_volumes", lambda layout: fake(tablespaces=is_former_member))
    monkeypatch.setattr(volumes, "require_exclusive", require_exclusive)
    monkeypatch.setattr(volumes, "build_creation_error", lambda _, path, cause: HostEnvironmentError(path.name))
    monkeypatch.setattr(inventory_routes, "os", fake(W_OK=2, access=lambda path, mode: path == tmp_path))
    locations = [str(tmp_path / name) for name in ("shared", "new/deep", "failing", "foreign", "foreign/below")]
    problems = (await check(HostRequirements([], locations))).problems
    assert problems == ([] if is_former_member else ["shared", "failing", "foreign", "below"])
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(("instance", "status"), [(None, 400), (INSTANCE, 503)])
@in_simulated_time
async def test_routes_need_the_cluster_token_and_a_responding_server(
    monkeypatch: pytest.MonkeyPatch, instance: Any, status: int
) -> None:
    for name in ("read_inventory", "list_unlogged_relations"):
        monkeypatch.setattr(inventory_routes, name, returning(lambda conninfo: PostgresError()))
    for route in build_inventory_routes(instance):
        assert (route.needs_cluster_token, (await route.handler(build_request(route.method))).status) == (True, status)
