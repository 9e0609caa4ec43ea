"""The web console of a cluster with TLS and a witness."""

import pytest
from playwright.async_api import expect

from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.browser import require_browser
from tests.support.e2e.console import open_console
from tests.support.e2e.fixtures import current_leader, other_node, wait_for_events, wait_until_healthy
from tests.support.ports import next_window

pytestmark = pytest.mark.live


async def test_witness_serves_the_console_and_a_switchover_names_the_certificate() -> None:
    require_browser()
    next_window()
    root = make_temporary_root(2, find_server_user())
    cluster = LocalCluster.create(root, nodes=2, temporary=True, witness=True, tls=True)
    try:
        cluster.start()
        await cluster.wait_until_serving(lambda step: None)
        await wait_until_healthy(cluster)
        tls, token = cluster.settings.tls, cluster.layout.read_secret("api-token")
        assert tls is not None
        certificates = [
            {"origin": address.api_url, "certPath": tls.cert_file, "keyPath": tls.key_file}
            for address in cluster.topology.addresses.values()
        ]
        witness, old = cluster.witnesses[0], await current_leader(cluster)
        async with open_console(cluster, witness, ignore_https_errors=True) as console:
            await console.sign_in(token)
            await expect(console.page.locator("#login-error")).to_contain_text("client certificate is required")
        async with open_console(
            cluster, witness, ignore_https_errors=True, client_certificates=certificates
        ) as console:
            await console.sign_in(token)
            await expect(console.page.locator("#topology")).to_contain_text(f"{witness} votes")
            await console.act("Switch over")
            await console.wait_for_primary(other_node(cluster, old))
        events = await wait_for_events(cluster, lambda seen: any(e.kind == "switchover.started" for e in seen))
        authors = [e.detail["author"] for e in events if e.kind == "switchover.started"]
        assert authors == ["operator (certificate; alice in the web console)"]
    finally:
        await cluster.stop()
        remove_cluster(cluster.layout)
