"""Behavior specific to etcd: failed endpoints, multiple members, lost responses and restored backups."""

import asyncio
import os
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import aiohttp
import pytest
import structlog.testing

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HostEnvironmentError
from holdfast.core.model.event import Event
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.interface import MAX_EVENTS, KeyDeleted, KeyPut, WatchDisconnected, WatchEvent, WatchResync
from holdfast_lab.sandbox.etcd_installation import EtcdInstallation
from tests.support.dcs.harness import EtcdProcess, Watcher
from tests.support.ports import free_port

pytestmark = pytest.mark.live

Watching = Callable[[AsyncIterator[WatchEvent]], Watcher]
MakeClient = Callable[..., EtcdDcs]

QUICK = Timeouts(dcs_request_timeout_ms=300, dcs_watch_timeout_ms=300)


@asynccontextmanager
async def listener(answer: Callable[[asyncio.StreamReader, asyncio.StreamWriter], object]) -> AsyncIterator[str]:
    """Run a TCP server with the given handler and yield its URL."""
    writers: list[asyncio.StreamWriter] = []

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        outcome = answer(reader, writer)
        if asyncio.iscoroutine(outcome):
            await outcome

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in writers:
            writer.close()


def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Accept the connection and never respond."""


def respond_with(text: bytes) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], object]:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(text)
        writer.close()

    return answer


def http(body: str, status: str = "200 OK") -> bytes:
    return f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()


@pytest.fixture
def keys(cluster: str) -> DcsKeys:
    return DcsKeys(cluster)


async def test_refused_endpoint_is_skipped(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    dcs = etcd_client(DcsSettings(endpoints=(f"http://127.0.0.1:{free_port()}", shared_etcd.url)))
    watcher = watching(dcs.watch(keys.prefix))
    assert await dcs.compare_and_swap(keys.cluster_state, b"1", 0) is not None  # a refused request is safe to retry
    await watcher.until(lambda w: w.now == {keys.cluster_state: b"1"})
    assert await dcs.server_version()


async def test_unresponsive_endpoint_is_skipped(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    async with listener(never_respond) as unresponsive:
        dcs = etcd_client(DcsSettings(endpoints=(unresponsive, shared_etcd.url)))
        assert await dcs.put(keys.cluster_state, b"1") > 0
        watcher = watching(dcs.watch(keys.prefix))
        await watcher.until(lambda w: w.now == {keys.cluster_state: b"1"})
        assert await dcs.compare_and_swap(keys.cluster_state, b"2", 0) is None


async def test_error_lists_all_unresponsive_endpoints(
    keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    async with listener(never_respond) as one, listener(never_respond) as two:
        dcs = etcd_client(DcsSettings(endpoints=(one, two)), QUICK)
        with pytest.raises(DcsUnavailableError, match=f"{one}: no answer in 300 ms.*{two}: no answer in 300 ms"):
            await dcs.get(keys.cluster_state)
        watcher = watching(dcs.watch(keys.prefix))
        await watcher.until(lambda w: w.count(WatchDisconnected) == 1)


async def test_swap_with_lost_response_is_not_retried(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    async with listener(never_respond) as unresponsive:
        dcs = etcd_client(shared_etcd.settings())
        assert await dcs.compare_and_swap(keys.cluster_state, b"1", 0) is not None
        # A previously healthy endpoint stops responding, so the request may have been applied.
        gateway = dcs._gateway
        gateway._endpoints = (unresponsive, shared_etcd.url)
        gateway._versions[unresponsive] = "3.5.1"
        gateway._last_response_at[unresponsive] = asyncio.get_running_loop().time()
        gateway._timeouts = QUICK
        entry = await etcd_client(shared_etcd.settings()).get(keys.cluster_state)
        assert entry is not None
        with pytest.raises(DcsUnavailableError, match="no answer"):
            await dcs.compare_and_swap(keys.cluster_state, b"2", entry.revision)
        gateway._timeouts = Timeouts()
        assert await dcs.get(keys.cluster_state) == entry
        assert await dcs.compare_and_swap(keys.cluster_state, b"2", entry.revision) is not None


async def test_swap_is_not_sent_to_unresponsive_endpoint(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    async with listener(never_respond) as unresponsive:
        timeouts = Timeouts(dcs_hedge_delay_ms=50, dcs_request_timeout_ms=60_000)
        dcs = etcd_client(DcsSettings(endpoints=(unresponsive, shared_etcd.url)), timeouts)
        dcs._gateway._versions[unresponsive] = "3.5.1"
        began_at = asyncio.get_running_loop().time()
        assert await dcs.compare_and_swap(keys.cluster_state, b"1", 0) is not None
        assert await dcs.get(keys.cluster_state) is not None
        assert asyncio.get_running_loop().time() - began_at < timeouts.dcs_request_timeout_ms / 1000


async def test_watch_detects_frozen_etcd_and_resumes(
    own_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    dcs = etcd_client(own_etcd.settings(), QUICK)
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    own_etcd.signal(signal.SIGSTOP)
    await watcher.until(lambda w: not w.live)
    with pytest.raises(DcsUnavailableError, match="no answer in 300 ms"):
        await dcs.put(keys.cluster_state, b"lost")
    own_etcd.signal(signal.SIGCONT)
    await watcher.until_live()
    await etcd_client(own_etcd.settings()).put(keys.cluster_state, b"thawed")
    await watcher.until(lambda w: w.now.get(keys.cluster_state) == b"thawed")
    assert watcher.count(WatchResync) == 1


@pytest.mark.extended
async def test_idle_watch_stays_connected(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    """Progress requests distinguish an idle prefix from an unresponsive server."""
    dcs = etcd_client(shared_etcd.settings(), Timeouts())
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    asked: list[object] = []
    with structlog.testing.capture_logs() as logs:
        loop = asyncio.get_running_loop()
        end = loop.time() + 2.5 * Timeouts().dcs_watch_timeout_ms / 1000
        while loop.time() < end:
            asked.append(await dcs.get(keys.cluster_state))
    assert not [entry for entry in logs if entry["event"] == "dcs.watch_broken"]
    assert watcher.live


async def test_watch_fails_over_to_another_member_without_gaps(
    three_members: list[EtcdProcess], keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    settings = DcsSettings(endpoints=tuple(member.url for member in three_members))
    dcs, writer = etcd_client(settings), etcd_client(settings)
    watcher = watching(dcs.watch(keys.prefix))
    last_watcher = watching(etcd_client(three_members[2].settings()).watch(keys.prefix))
    await watcher.until_live()
    await last_watcher.until_live()
    await writer.put(keys.cluster_state, b"0")
    three_members[0].stop()
    async with asyncio.timeout(30):
        while True:
            try:
                await writer.put(keys.cluster_state, b"1")
                break
            except DcsUnavailableError:
                await asyncio.sleep(0.05)
    for each in (watcher, last_watcher):
        await each.until(lambda w: w.puts[-1:] == [b"1"] and w.live)
        assert each.count(WatchResync) == 1
    # A member without quorum still runs but receives no updates, so its watches must count as disconnected.
    three_members[1].stop()
    await last_watcher.until(lambda w: not w.live)
    with pytest.raises(DcsUnavailableError):
        await writer.put(keys.cluster_state, b"2")
    three_members[1].start()
    await last_watcher.until_live()
    assert last_watcher.count(WatchResync) == 1


async def test_renewals_share_one_request_and_outlast_a_restart(own_etcd: EtcdProcess, etcd_client: MakeClient) -> None:
    dcs = etcd_client(own_etcd.settings())
    leases = [await dcs.grant_lease(300) for _ in range(3)]
    with mock.patch.object(
        aiohttp.ClientRequest, "send", autospec=True, side_effect=aiohttp.ClientRequest.send
    ) as send:
        assert all(await asyncio.gather(*map(dcs.keep_alive, leases * 5)))
    assert send.call_count == 1
    own_etcd.stop()
    await asyncio.to_thread(own_etcd.start)
    assert await dcs.keep_alive(leases[0])


async def test_renewal_leaves_a_silent_member_before_its_timeout(
    three_members: list[EtcdProcess], etcd_client: MakeClient
) -> None:
    statuses = [await member.post("/v3/maintenance/status", {}) for member in three_members]
    followers = [m for m, s in zip(three_members, statuses, strict=True) if s["leader"] != s["header"]["member_id"]]
    settings = DcsSettings(endpoints=tuple(member.url for member in followers))
    dcs = etcd_client(settings, Timeouts(dcs_request_timeout_ms=60_000))
    lease = await dcs.grant_lease(300)
    assert await dcs.keep_alive(lease)
    silent = followers[dcs._gateway._preferred]
    silent.signal(signal.SIGSTOP)
    try:
        async with asyncio.timeout(10):
            assert await dcs.keep_alive(lease)
        assert silent.url not in dcs._gateway._renewal_streams
    finally:
        silent.signal(signal.SIGCONT)


async def test_leases_survive_etcd_restart(own_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient) -> None:
    dcs = etcd_client(own_etcd.settings())
    lease = await dcs.grant_lease(300)
    await dcs.put(keys.cluster_state, b"leased", lease)
    own_etcd.stop()
    own_etcd.start()
    dcs = etcd_client(own_etcd.settings())
    assert await dcs.keep_alive(lease)
    await dcs.revoke_lease(lease)
    assert await dcs.get(keys.cluster_state) is None


async def test_watch_resyncs_after_restore_from_backup(
    own_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, watching: Watching, tmp_path: Path
) -> None:
    """The revision first moves backwards, and is then overtaken by a different history."""
    dcs = etcd_client(own_etcd.settings())
    await dcs.put(keys.cluster_state, b"in the backup")
    own_etcd.stop()
    backup = tmp_path / "backup"
    shutil.copytree(own_etcd.data_dir, backup)
    own_etcd.start()
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    for i in range(5):
        await dcs.put(keys.cluster_state, b"after it %d" % i)
    await watcher.until(lambda w: len(w.puts) == 5)
    for overtaking in (0, 20):
        own_etcd.stop()
        await watcher.until(lambda w: not w.live)
        shutil.rmtree(own_etcd.data_dir)
        shutil.copytree(backup, own_etcd.data_dir)
        resyncs = watcher.count(WatchResync)
        if overtaking:
            # Write on another port, so that the watch cannot reconnect in between.
            other = EtcdProcess(own_etcd.installation, tmp_path / f"other{overtaking}")
            shutil.copytree(backup, other.data_dir)
            other.start()
            try:
                rival = etcd_client(other.settings())
                for i in range(overtaking):
                    await rival.put(keys.cluster_state, b"another history %d" % i)
            finally:
                other.stop()
            shutil.rmtree(own_etcd.data_dir)
            shutil.copytree(other.data_dir, own_etcd.data_dir)
        own_etcd.start()
        await watcher.until(lambda w, n=resyncs: w.count(WatchResync) == n + 1 and w.live)  # type: ignore[misc]
        current = await etcd_client(own_etcd.settings()).get(keys.cluster_state)
        assert current is not None
        assert watcher.now == {keys.cluster_state: current.value}
        await etcd_client(own_etcd.settings()).put(keys.cluster_state, b"seen again")
        await watcher.until(lambda w: w.now == {keys.cluster_state: b"seen again"})


async def test_watch_resyncs_if_its_last_deletion_is_not_in_the_history(
    own_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    dcs = etcd_client(own_etcd.settings())
    await dcs.put(keys.node("n1"), b"1")
    changes = dcs.watch(keys.prefix)
    assert isinstance(await anext(changes), WatchResync)
    await dcs.delete(keys.node("n1"))
    while not isinstance(await anext(changes), KeyDeleted):
        pass
    own_etcd.stop()
    shutil.rmtree(own_etcd.data_dir)
    own_etcd.start()
    for key in (keys.cluster_state, keys.policy, keys.config):
        await etcd_client(own_etcd.settings()).put(key, b"another history")
    while not isinstance(change := await anext(changes), (KeyPut, WatchResync)):
        pass
    assert isinstance(change, WatchResync)
    assert len(change.snapshot.entries) == 3


async def test_large_values_are_accepted_up_to_request_limit(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    dcs = etcd_client(shared_etcd.settings(), Timeouts(dcs_request_timeout_ms=30_000))
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    large = os.urandom(1_000_000)
    await dcs.put(keys.cluster_state, large)
    await watcher.until(lambda w: w.puts == [large])
    entry = await dcs.get(keys.cluster_state)
    assert entry is not None
    assert entry.value == large
    for size in (1_600_000, 3_000_000):
        with pytest.raises(HostEnvironmentError, match="max-request-bytes"):
            await dcs.put(keys.cluster_state, b"x" * size)
        with pytest.raises(HostEnvironmentError, match="max-request-bytes"):
            await dcs.compare_and_swap(keys.cluster_state, b"x" * size, entry.revision)
    assert await dcs.get(keys.cluster_state) == entry
    for i in range(4):
        await dcs.put(keys.node(f"n{i}"), large)
    assert len((await dcs.list(keys.nodes)).entries) == 4


async def test_exceeded_quota_is_reported(
    installation: EtcdInstallation, tmp_path: Path, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--quota-backend-bytes=1000000",))
    try:
        process.start()
        dcs = etcd_client(process.settings())

        async def fill() -> None:
            for i in range(20):
                await dcs.put(keys.node(f"n{i}"), os.urandom(300_000))

        with pytest.raises(DcsUnavailableError, match="quota-backend-bytes"):
            await fill()
        assert await dcs.get(keys.node("n0")) is not None
    finally:
        process.stop()


async def test_unreadable_event_is_skipped(shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient) -> None:
    dcs = etcd_client(shared_etcd.settings())
    event = Event(1.0, "n1", "test.event", 1)
    await dcs.append_event(event)
    await dcs.put(f"{keys.events}zzz", b"not an event")
    await dcs.append_event(event)
    assert await dcs.read_events() == (event, event)


async def test_unsafe_etcd_version_is_warned_about_once(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, installation: EtcdInstallation
) -> None:
    dcs = etcd_client(shared_etcd.settings())
    with structlog.testing.capture_logs() as logs:
        assert await dcs.server_version() == installation.version
        await dcs.get(keys.cluster_state)
    warnings = [entry for entry in logs if entry["event"] == "etcd_version_can_lose_data"]
    assert len(warnings) == (0 if installation.survives_kill else 1)


@pytest.mark.parametrize(
    ("answer", "fault", "message"),
    [
        (b"SSH-2.0-OpenSSH_9.2\r\n", ConfigurationError, r"is not etcd: correct dcs\.endpoints"),
        (http("<html>hello</html>"), ConfigurationError, r"is not etcd: correct dcs\.endpoints"),
        (http("{}"), ConfigurationError, r"is not etcd: correct dcs\.endpoints"),
        (http('{"etcdserver":"3.3.27"}'), HostEnvironmentError, r"is 3\.3\.27: Holdfast needs 3\.4 or newer"),
    ],
)
async def test_non_etcd_or_unsupported_server_is_rejected(
    answer: bytes, fault: type[Exception], message: str, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    async with listener(respond_with(answer)) as url:
        dcs = etcd_client(DcsSettings(endpoints=(url,)))
        with pytest.raises(fault, match=message):
            await dcs.get(keys.cluster_state)
        with pytest.raises(fault, match=message):
            await anext(dcs.watch(keys.prefix))


async def test_disabled_grpc_gateway_is_reported(
    installation: EtcdInstallation, tmp_path: Path, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--enable-grpc-gateway=false",))
    try:
        process.start()
        with pytest.raises(ConfigurationError, match=r"--enable-grpc-gateway=true"):
            await etcd_client(process.settings()).get(keys.cluster_state)
    finally:
        process.stop()


async def test_non_etcd_endpoint_among_valid_ones_is_skipped(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    async with listener(respond_with(http("{}"))) as url:
        dcs = etcd_client(DcsSettings(endpoints=(url, shared_etcd.url)))
        assert await dcs.put(keys.cluster_state, b"1") > 0


@pytest.mark.extended
async def test_size_of_etcd_levels_off_once_the_event_log_is_full(own_etcd: EtcdProcess) -> None:
    """Write the log three times over, with writers that exit early, as commands do."""
    batch_size = 100
    sizes_bytes = []
    for number in range(1, 3 * MAX_EVENTS // batch_size + 1):
        dcs = EtcdDcs(own_etcd.settings(), "main", Timeouts(dcs_request_timeout_ms=30_000))
        try:
            for _ in range(batch_size):
                await dcs.append_event(Event(float(number), "commands", "test.event", 1, None, {"text": "x" * 350}))
        finally:
            await dcs.close()
        await own_etcd.compact()
        if number * batch_size % MAX_EVENTS == 0:
            sizes_bytes.append(int((await own_etcd.post("/v3/maintenance/status", {}))["dbSize"]))
    print("size of etcd after each pass, in bytes:", sizes_bytes)
    assert sizes_bytes[-1] <= 1.1 * sizes_bytes[0]
