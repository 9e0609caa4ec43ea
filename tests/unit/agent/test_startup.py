"""The conditions under which an agent refuses to start, because it would stop a server that is not yet its own."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from holdfast.agent import startup
from holdfast.agent.persistent_state import RELEASED_FILE, STATE_FILE
from holdfast.core.model.errors import ConfigurationError
from holdfast.postgres.config import CONF_FILE
from holdfast.postgres.layout import InstanceLayout
from holdfast_lab.memory_dcs import DcsFault
from tests.support.agent.context import KEYS, FakeAgent, fake, now_s, returning
from tests.support.simulated_time import in_simulated_time


@pytest.mark.parametrize(
    ("file", "is_running", "is_refused"),
    [
        ("unrelated", False, False),
        ("unrelated", True, True),
        ("restore", False, True),
        *((name, True, False) for name in (CONF_FILE, STATE_FILE, RELEASED_FILE)),
    ],
)
def test_agent_does_not_start_beside_a_restore_or_an_unmanaged_server(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, file: str, is_running: bool, is_refused: bool
) -> None:
    data_dir = tmp_path / "data"
    path = InstanceLayout(data_dir, data_dir, None).restore_marker if file == "restore" else data_dir / file
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    monkeypatch.setattr(startup, "find_server_processes", lambda directory: [7] if is_running else [])
    with pytest.raises(ConfigurationError) if is_refused else contextlib.nullcontext():
        startup._require_adopted(data_dir, data_dir)


@pytest.mark.parametrize(("is_adopting", "has_cluster"), [(False, False), (True, False), (True, True)])
@in_simulated_time
async def test_first_start_after_an_adoption_waits_until_the_dcs_shows_that_it_is_complete(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_adopting: bool, has_cluster: bool
) -> None:
    agent = FakeAgent()
    settings = agent.settings.model_copy(update={"postgres": fake(data_dir=tmp_path / "data", socket_dir=tmp_path)})
    marker = InstanceLayout(tmp_path / "data", tmp_path, None).adoption_marker
    if is_adopting:
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
    if has_cluster:
        await agent.dcs.put(KEYS.cluster_state, agent.state.to_json())
    agent.dcs.set_fault(DcsFault.REFUSED)
    asyncio.get_running_loop().call_later(0.9, agent.dcs.set_fault, DcsFault.NONE)
    monkeypatch.setattr(asyncio, "to_thread", returning(lambda function, path: function(path)))
    monkeypatch.setattr(startup, "serve_probes", lambda api: contextlib.nullcontext())
    is_refused = is_adopting and not has_cluster
    with pytest.raises(ConfigurationError) if is_refused else contextlib.nullcontext():
        await startup.require_finished_adoption(settings, agent.dcs)
    assert (now_s(), marker.exists()) == (int(is_adopting), is_refused)
