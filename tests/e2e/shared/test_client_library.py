"""The client library finds the outcome of a key through the agents."""

import pytest

from holdfast_client import OutcomeApi, Unavailable, UsageError
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.client.fixtures import execute, open_app
from tests.support.e2e.scenarios import NEWEST, policy_cluster
from tests.support.installations import version_id
from tests.support.ports import free_port

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.extended,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


async def test_outcome_of_a_key_without_a_row_comes_from_the_wal(policy_cluster: LocalCluster) -> None:
    urls = [f"http://127.0.0.1:{free_port()}", *map(policy_cluster.api_url, reversed(list(policy_cluster.nodes)))]
    token = policy_cluster.layout.read_secret("read-token")
    async with open_app("psycopg-async", policy_cluster.write_dsn) as app:
        app.configure(outcome_api=OutcomeApi(urls, token))
        await app.db.install()
        run = app.transaction(execute)
        await run("SELECT 1", key="good", scope=7)
        with pytest.raises(app.errors.DataError):
            await run("SELECT 1 / 0", key="bad", scope=7)
        await run("DELETE FROM holdfast_client.keys WHERE key = 'good'")
        statuses = [(await app.db.outcome(key, scope=7)).status for key in ("good", "bad", "never")]
        assert statuses == ["committed", "aborted", "unknown"]
        for api, error in ((OutcomeApi(urls, "wrong"), UsageError), (OutcomeApi(urls[:1], token), Unavailable)):
            app.configure(outcome_api=api)
            with pytest.raises(error):
                await app.db.outcome("good", scope=7)
        await app.transaction(execute, idempotent=True)("DROP SCHEMA holdfast_client CASCADE")
