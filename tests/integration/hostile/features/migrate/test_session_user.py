"""Backups and rescues run no code of a user-defined object in a superuser's session."""

import pytest

from holdfast.features.backup.data_checks import check_data
from holdfast.features.backup.logical import dump_databases
from holdfast.features.backup.planning import RestoreTarget
from holdfast.features.backup.rescue.extraction import open_extraction
from holdfast.features.backup.rescue.load import load_table, resolve_subject
from holdfast.features.backup.rescue.standby import Workspace
from holdfast.features.backup.rescue.types import LoadRequest, RescueRequest
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast_lab.sandbox.connection import remove_check
from tests.support.backup.source import Source, ignore
from tests.support.postgres.lab import Lab
from tests.support.postgres.session_users import PLANNED, create_shop, list_kinds, read_final_log

pytestmark = pytest.mark.live


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_dump_data_checks_and_rescue(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    logs = []
    kill = IsolatedServer.kill

    async def keep_log(server: IsolatedServer) -> None:
        await kill(server)
        if server.log_file.exists():
            logs.append(server.log_file.read_text())

    monkeypatch.setattr(IsolatedServer, "kill", keep_log)
    source = await Source.start(lab)
    instance = source.server.instance
    await create_shop(lab)
    await source.back_up()

    await dump_databases(source.repository.store, instance, 1, ["shop"], ignore)
    async with source.open() as recovery:
        plan = await recovery.plan(RestoreTarget())
        await recovery.restore_files(plan)
        await recovery.replay(plan)
        await check_data(recovery.server, [("shop", "SELECT note = 0 FROM app.items, app.shown")], ignore)

    async with await connect_admin(instance.build_superuser_conninfo(), dbname="shop") as primary:
        await primary.execute("DROP TABLE app.items")
        subject = await resolve_subject(primary, "app.items")
        await source.archive()
        workspace = Workspace(lab.installation, instance.user, instance.layout.agent_dir / "rescue", 0)
        rescue = RescueRequest("shop", "app.items")
        async with open_extraction(source.repository, workspace, rescue, subject, ignore) as found:
            past = await found.find(None)
            load = LoadRequest("shop", subject, past.event.kind, past.table, "rescued", False)
            await found.export(past, lambda rows: load_table(primary, load, rows))
        assert await (await remove_check(primary).execute("SELECT twice FROM rescued.items")).fetchall() == [(2,)]

    log = "".join(logs) + await read_final_log(lab)
    assert list_kinds(log, as_superuser=True) == set()
    assert list_kinds(log, as_superuser=False) >= {*PLANNED, "view"}
