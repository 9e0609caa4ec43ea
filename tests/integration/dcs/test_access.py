"""Authentication to etcd with TLS, client certificates and passwords, and errors for wrong settings."""

import asyncio
import base64
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import trustme

from holdfast.api.rehearsal.etcd import EtcdRehearsals
from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.dcs.etcd import EtcdDcs, build_dry_run_settings
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.dcs.etcd_users import SIDECAR
from holdfast.dcs.interface import APPENDS_PER_TRIM, WatchEvent, WatchResync
from holdfast.features.monitoring.doctor.etcd_inspection import inspect_endpoint
from holdfast_lab.sandbox.etcd_installation import EtcdInstallation
from tests.support.dcs.harness import TIMEOUT_S, EtcdProcess, Watcher

Watching = Callable[[AsyncIterator[WatchEvent]], Watcher]
MakeClient = Callable[..., EtcdDcs]

NOWHERE = ("http://127.0.0.1:1",)
SECURE_NOWHERE = ("https://127.0.0.1:1",)


@pytest.fixture
def keys(cluster: str) -> DcsKeys:
    return DcsKeys(cluster)


@dataclass(frozen=True)
class Certificates:
    ca: Path
    client: Path
    client_key: Path
    untrusted: Path
    untrusted_key: Path
    etcd_arguments: tuple[str, ...]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    directory = tmp_path_factory.mktemp("tls")
    ca, other_ca = trustme.CA(), trustme.CA()
    ca.cert_pem.write_to_path(str(directory / "ca.pem"))
    for name, leaf in (
        ("server", ca.issue_cert("127.0.0.1")),
        ("client", ca.issue_cert("holdfast", common_name="holdfast")),
        ("untrusted", other_ca.issue_cert("holdfast")),
    ):
        leaf.private_key_pem.write_to_path(str(directory / f"{name}.key"))
        leaf.cert_chain_pems[0].write_to_path(str(directory / f"{name}.pem"))
    arguments = (
        f"--cert-file={directory / 'server.pem'}",
        f"--key-file={directory / 'server.key'}",
        f"--trusted-ca-file={directory / 'ca.pem'}",
        "--client-cert-auth",
    )
    return Certificates(
        directory / "ca.pem",
        directory / "client.pem",
        directory / "client.key",
        directory / "untrusted.pem",
        directory / "untrusted.key",
        arguments,
    )


@pytest.fixture(scope="module")
def secure_etcd(
    installation: EtcdInstallation, certificates: Certificates, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[EtcdProcess]:
    process = EtcdProcess(
        installation, tmp_path_factory.mktemp("secure"), extra=certificates.etcd_arguments, scheme="https"
    )
    try:
        process.start()
        yield process
    finally:
        process.stop()


async def wait_until_available(dcs: EtcdDcs) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                await dcs.server_version()
            except DcsUnavailableError:
                await asyncio.sleep(0.02)
            else:
                return


@pytest.mark.live
async def test_tls_requires_trusted_client_certificate(
    secure_etcd: EtcdProcess, certificates: Certificates, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    settings = DcsSettings(
        endpoints=(secure_etcd.url,),
        ca_file=certificates.ca,
        cert_file=certificates.client,
        key_file=certificates.client_key,
    )
    dcs = etcd_client(settings)
    await wait_until_available(dcs)
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    assert await dcs.compare_and_swap(keys.cluster_state, b"1", 0) is not None
    lease = await dcs.grant_lease(60)
    assert await dcs.keep_alive(lease)
    await watcher.until(lambda w: w.now == {keys.cluster_state: b"1"})

    def changed(**differences: Path | None) -> EtcdDcs:
        return etcd_client(settings.model_copy(update=differences))

    with pytest.raises(ConfigurationError, match=r"set dcs\.ca_file"):
        await changed(ca_file=None).get(keys.cluster_state)
    with pytest.raises(ConfigurationError, match=r"set dcs\.cert_file and dcs\.key_file"):
        await changed(cert_file=None, key_file=None).get(keys.cluster_state)
    with pytest.raises(ConfigurationError, match=r"set dcs\.cert_file and dcs\.key_file"):
        await changed(cert_file=certificates.untrusted, key_file=certificates.untrusted_key).get(keys.cluster_state)
    plain = etcd_client(DcsSettings(endpoints=(secure_etcd.url.replace("https", "http"),)))
    with pytest.raises(DcsUnavailableError, match=r"dcs\.endpoints.*is it http:// or https://"):
        await plain.get(keys.cluster_state)


@pytest.mark.live
async def test_https_to_plain_etcd_hints_at_scheme(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    dcs = etcd_client(DcsSettings(endpoints=(shared_etcd.url.replace("http", "https"),)))
    with pytest.raises(DcsUnavailableError, match=r"dcs\.endpoints.*is it http:// or https://"):
        await dcs.get(keys.cluster_state)


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


async def enable_auth(process: EtcdProcess) -> str:
    """Enable authentication and return root's token. User `agent` may use /holdfast/; user `nobody` has no role."""
    for name, password in (("root", "secret of root"), ("agent", "right"), ("nobody", "right")):
        await process.post("/v3/auth/user/add", {"name": name, "password": password})
    await process.post("/v3/auth/role/add", {"name": "holdfast"})
    permission = {"permType": "READWRITE", "key": encoded("/holdfast/"), "range_end": encoded("/holdfast0")}
    await process.post("/v3/auth/role/grant", {"name": "holdfast", "perm": permission})
    await process.post("/v3/auth/user/grant", {"user": "agent", "role": "holdfast"})
    await process.post("/v3/auth/user/grant", {"user": "root", "role": "root"})
    await process.post("/v3/auth/enable", {})
    return str((await process.post("/v3/auth/authenticate", {"name": "root", "password": "secret of root"}))["token"])


@dataclass
class AuthenticatedEtcd:
    process: EtcdProcess
    root_token: str
    password_file: Path

    def settings(self, user: str | None = "agent") -> DcsSettings:
        return DcsSettings(
            endpoints=(self.process.url,), user=user, password_file=self.password_file if user is not None else None
        )


@pytest.fixture
async def auth_etcd(installation: EtcdInstallation, tmp_path: Path) -> AsyncIterator[AuthenticatedEtcd]:
    process = EtcdProcess(installation, tmp_path, extra=("--bcrypt-cost=4",))
    try:
        process.start()
        password_file = tmp_path / "password"
        password_file.write_text("right\n")
        yield AuthenticatedEtcd(process, await enable_auth(process), password_file)
    finally:
        process.stop()


@pytest.mark.live
async def test_password_authentication_covers_all_operations(
    auth_etcd: AuthenticatedEtcd, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    dcs = etcd_client(auth_etcd.settings())
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    await asyncio.gather(*(dcs.put(keys.node(f"n{i}"), b"") for i in range(10)))
    lease = await dcs.grant_lease(60)
    await dcs.put(keys.cluster_state, b"1", lease)
    assert await dcs.keep_alive(lease)
    await dcs.revoke_lease(lease)
    await dcs.delete_prefix(keys.nodes)
    await watcher.until(lambda w: w.now == {} and len(w.puts) == 11)


@pytest.mark.live
async def test_token_is_renewed_after_etcd_restart(
    auth_etcd: AuthenticatedEtcd, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    dcs = etcd_client(auth_etcd.settings())
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    first = await dcs.compare_and_swap(keys.cluster_state, b"1", 0)
    assert first is not None
    auth_etcd.process.stop()  # simple tokens are kept in memory only
    await watcher.until(lambda w: not w.live)
    auth_etcd.process.start()
    second = await dcs.compare_and_swap(keys.cluster_state, b"2", first)
    assert second is not None
    await watcher.until(lambda w: w.puts == [b"1", b"2"] and w.live)
    assert watcher.count(WatchResync) == 1


@pytest.mark.live
async def test_changed_password_file_is_reread(
    auth_etcd: AuthenticatedEtcd, keys: DcsKeys, etcd_client: MakeClient, watching: Watching
) -> None:
    dcs = etcd_client(auth_etcd.settings())
    await dcs.put(keys.cluster_state, b"1")
    await auth_etcd.process.post(
        "/v3/auth/user/changepw", {"name": "agent", "password": "changed"}, auth_etcd.root_token
    )
    with pytest.raises(DcsUnavailableError, match=r"dcs\.password_file|invalid user ID or password"):
        await dcs.put(keys.cluster_state, b"2")  # not a configuration error, because the password worked before
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until(lambda w: bool(w.seen))
    assert not watcher.live
    auth_etcd.password_file.write_text("changed")
    await watcher.until_live()
    await dcs.put(keys.cluster_state, b"3")
    await watcher.until(lambda w: w.now == {keys.cluster_state: b"3"})


@pytest.mark.live
async def test_expired_token_is_renewed(
    installation: EtcdInstallation, tmp_path: Path, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--bcrypt-cost=4", "--auth-token-ttl=1"))
    try:
        process.start()
        password_file = tmp_path / "password"
        password_file.write_text("right")
        await enable_auth(process)
        dcs = etcd_client(AuthenticatedEtcd(process, "", password_file).settings())
        first = await dcs.compare_and_swap(keys.cluster_state, b"1", 0)
        token = dcs._gateway._token
        assert token is not None
        last: int | None = first
        async with asyncio.timeout(TIMEOUT_S):
            while dcs._gateway._token == token:  # etcd expires tokens once per second
                # Using the token extends its lifetime, so the test must sleep instead of polling.
                await asyncio.sleep(2.5)
                last = await dcs.compare_and_swap(keys.cluster_state, b"2", last or 0)
                assert last is not None
    finally:
        process.stop()


@pytest.mark.live
async def test_authentication_errors_name_the_setting(
    auth_etcd: AuthenticatedEtcd, keys: DcsKeys, etcd_client: MakeClient, tmp_path: Path
) -> None:
    with pytest.raises(ConfigurationError, match=r"set dcs\.user and dcs\.password_file"):
        await etcd_client(auth_etcd.settings(None)).get(keys.cluster_state)
    with pytest.raises(ConfigurationError, match=r"'nobody' \(dcs\.user\).*/holdfast/"):
        await etcd_client(auth_etcd.settings("nobody")).get(keys.cluster_state)
    auth_etcd.password_file.write_text("wrong")
    for user in ("agent", "unknown"):
        dcs = etcd_client(auth_etcd.settings(user))
        with pytest.raises(ConfigurationError, match=r"dcs\.password_file") as caught:
            await dcs.get(keys.cluster_state)
        assert str(auth_etcd.password_file) in str(caught.value)
        with pytest.raises(ConfigurationError, match=r"dcs\.password_file"):
            await anext(dcs.watch(keys.prefix))


@pytest.mark.live
async def test_user_is_rejected_if_etcd_authentication_is_disabled(
    shared_etcd: EtcdProcess, keys: DcsKeys, etcd_client: MakeClient, tmp_path: Path
) -> None:
    password_file = tmp_path / "password"
    password_file.write_text("right")
    settings = DcsSettings(endpoints=(shared_etcd.url,), user="agent", password_file=password_file)
    with pytest.raises(ConfigurationError, match=r"remove dcs\.user"):
        await etcd_client(settings).get(keys.cluster_state)


@pytest.mark.live
async def test_dry_run_reads_without_enabling_authentication(
    installation: EtcdInstallation, tmp_path: Path, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--bcrypt-cost=4",))
    (tmp_path / "root").write_text("secret of root")
    settings = settings_of((process.url,), user="root", password_file=tmp_path / "root", enable_auth=True)
    patient = Timeouts(dcs_request_timeout_ms=30_000)
    try:
        process.start()
        anonymous = etcd_client(process.settings(), patient)
        await wait_until_available(anonymous)
        assert await etcd_client(await build_dry_run_settings(settings, "main"), patient).get(keys.policy) is None
        await anonymous.put(keys.policy, b"1")
        await etcd_client(settings, patient).get(keys.policy)  # enables authentication
        assert await etcd_client(await build_dry_run_settings(settings, "main"), patient).get(keys.policy) is not None
    finally:
        process.stop()


@pytest.mark.live
async def test_clients_enable_authentication_again_after_loss_of_data(
    installation: EtcdInstallation, tmp_path: Path, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--bcrypt-cost=4",))
    for name in ("root", "reader"):
        (tmp_path / name).write_text(f"secret of {name}")
    files = {"password_file": tmp_path / "root", "reader_password_file": tmp_path / "reader"}
    patient = Timeouts(dcs_request_timeout_ms=30_000)
    writers = [
        etcd_client(settings_of((process.url,), user="root", enable_auth=True, **files), patient) for _ in range(4)
    ]
    reader = settings_of((process.url,), user="holdfast_reader", password_file=tmp_path / "reader")
    try:
        for _ in range(2):
            process.start()
            await asyncio.gather(*map(wait_until_available, writers))
            await writers[0].put(keys.cluster_state, b"1")
            assert await etcd_client(reader, patient).get(keys.cluster_state) is not None
            with pytest.raises(ConfigurationError, match="denies access"):
                await etcd_client(reader, patient).put(keys.cluster_state, b"2")
            with pytest.raises(ConfigurationError, match="requires authentication"):
                await etcd_client(process.settings(), patient).get(keys.cluster_state)
            write = {"success": [{"request_put": {"key": base64.b64encode(keys.policy.encode()).decode()}}]}
            with contextlib.suppress(ConfigurationError):  # the result depends on the release of etcd
                await etcd_client(reader, patient)._call("/v3/kv/txn", {"success": [{"request_txn": write}]})
            facts = await inspect_endpoint(reader, process.url, keys.policy, patient)
            assert facts.skips_permission_checks == (await writers[0].get(keys.policy) is not None)
            process.stop()
            shutil.rmtree(process.data_dir)
            for writer in writers:
                with pytest.raises(DcsUnavailableError):
                    await writer.get(keys.cluster_state)
    finally:
        process.stop()


@pytest.mark.live
async def test_proxy_user_waits_for_its_creation_and_writes_only_its_own_keys(
    installation: EtcdInstallation, tmp_path: Path
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--bcrypt-cost=4",))
    for name in ("root", "proxy"):
        (tmp_path / name).write_text(f"secret of {name}")
    files = {"password_file": tmp_path / "root", "proxy_password_file": tmp_path / "proxy"}
    patient = Timeouts(dcs_request_timeout_ms=30_000)
    keys = DcsKeys("main")
    agent = EtcdDcs(settings_of((process.url,), user="root", enable_auth=True, **files), "main", patient)
    settings = settings_of((process.url,), user="holdfast_proxy", password_file=tmp_path / "proxy")
    proxy = EtcdDcs(settings, "main", patient, max_events=1, owner="proxy a:1")
    process.start()
    try:
        with pytest.raises(DcsUnavailableError, match="no agent has created the user"):
            await proxy.get(keys.policy)
        await agent.append_event(Event(0, "n1", "test", 1, None, {}))
        for number in range(APPENDS_PER_TRIM):
            await proxy.append_event(Event(number, "proxy a:1", "test", 1, None, {}))
        await proxy.put(f"{keys.proxy_events}forged", Event(0, "n2", "node.rejoined", 1, None, {}).to_json())
        assert [event.source for event in await proxy.read_events()] == ["n1", "proxy a:1"]
        await proxy.put(keys.proxy_epoch("a"), b"1", await proxy.grant_lease(60))
        assert await proxy.compare_and_swap(keys.quarantined_queries + "a", b"1", 0)

        lease = await agent.grant_lease(60)
        await agent.put(keys.node("n1"), b"1", lease)
        with pytest.raises(DcsUnavailableError, match="permission denied"):
            await proxy.revoke_lease(lease)
        protected = [keys.cluster_state, keys.policy, keys.config, keys.lease, keys.approval, keys.holds, keys.events]
        protected += [keys.node("n1"), keys.address("n1"), keys.participant(2, "n1"), keys.clock("proxy")]
        for key in (*protected, keys.cluster_move):
            with pytest.raises(DcsUnavailableError, match="permission denied"):
                await proxy.put(key, b"1")
            with pytest.raises(DcsUnavailableError, match="permission denied"):
                await proxy.delete_prefix(key)
    finally:
        await proxy.close()
        await agent.close()
        process.stop()


@pytest.mark.live
async def test_sidecar_changes_and_forges_nothing_of_other_processes(
    installation: EtcdInstallation, tmp_path: Path
) -> None:
    process = EtcdProcess(installation, tmp_path, extra=("--bcrypt-cost=4",))
    for name in ("root", "a", "b"):
        (tmp_path / name).write_text(name)
    patient = Timeouts(dcs_request_timeout_ms=30_000)
    keys = DcsKeys("main")
    settings = settings_of((process.url,), user="root", enable_auth=True, password_file=tmp_path / "root")
    agent = EtcdDcs(settings, "main", patient)
    members = EtcdMembers(settings)
    sidecar, other = (
        EtcdDcs(settings_of((process.url,), user=SIDECAR, password_file=tmp_path / name), "main", patient)
        for name in "ab"
    )
    process.start()
    try:
        await agent.get(keys.policy)
        await members.set_sidecar_users("main", {"a": "app@", "b": "app2@"})
        lease = await other.grant_lease(60)
        await other.put(keys.proxy_epoch("app2@1"), b"1", lease)
        with pytest.raises(DcsUnavailableError, match="permission denied"):
            await sidecar.revoke_lease(lease)
        for prefix in (*keys.list_proxy_prefixes(), *keys.list_proxy_prefixes("app2@")):
            with pytest.raises(DcsUnavailableError, match="permission denied"):
                await sidecar.put(f"{prefix}1", b"1")
            with pytest.raises(DcsUnavailableError, match="permission denied"):
                await sidecar.delete_prefix(prefix)

        for kind in ("clients.held", "epoch.serving", "outcomes.answered", "ramp.requested", "wal.analyzed"):
            await sidecar.append_event(Event(0, "proxy app@a:1", kind, 1))
        for source in ("n1", "proxy a:1", "proxy app2@a:1"):
            await sidecar.put(f"{keys.sidecar_events}app@{source}", Event(0, source, "clients.held", 1).to_json())
        assert [(e.source, e.kind) for e in await agent.read_events()] == [("proxy app@a:1", "clients.held")]

        invalid_key = keys.proxy("app@\udcff")  # a watch that resumes reads its last key again
        await sidecar.put(invalid_key, b"1")
        assert [entry.key for entry in (await agent.list(keys.proxies)).entries] == [invalid_key]

        await members.set_sidecar_users("main", {"b": "app2@"})
        with pytest.raises(DcsUnavailableError):
            await sidecar.put(keys.proxy_epoch("app@1"), b"1")
        await other.put(keys.proxy_epoch("app2@1"), b"2", lease)
    finally:
        await asyncio.gather(sidecar.close(), other.close(), agent.close(), members.aclose())
        process.stop()


def settings_of(endpoints: tuple[str, ...], **values: object) -> DcsSettings:
    return DcsSettings.model_validate({"endpoints": endpoints, **values})


def test_invalid_credential_files_are_rejected_before_connecting(tmp_path: Path, certificates: Certificates) -> None:
    absent, empty, garbage = tmp_path / "absent", tmp_path / "empty", tmp_path / "garbage"
    empty.write_text("\n")
    garbage.write_bytes(b"\xff\xfe no certificate")
    pair = {"cert_file": certificates.client, "key_file": certificates.client_key}
    cases = [
        (settings_of(NOWHERE, user="u"), r"dcs\.user is set but dcs\.password_file is not"),
        (settings_of(NOWHERE, password_file=empty), r"dcs\.password_file is set but dcs\.user is not"),
        (settings_of(NOWHERE, user="u", password_file=absent), r"dcs\.password_file cannot be read.*absent"),
        (settings_of(NOWHERE, user="u", password_file=tmp_path), r"dcs\.password_file cannot be read"),
        (settings_of(NOWHERE, user="u", password_file=garbage), r"dcs\.password_file cannot be read"),
        (settings_of(NOWHERE, user="u", password_file=empty), r"dcs\.password_file .*empty.* is empty"),
        (settings_of(NOWHERE, ca_file=certificates.ca), r"dcs\.ca_file is set but no URL .* https"),
        (settings_of(NOWHERE, **pair), r"dcs\.cert_file is set but no URL .* https"),
        (settings_of(SECURE_NOWHERE, ca_file=absent), r"dcs\.ca_file .*absent.* cannot be used"),
        (settings_of(SECURE_NOWHERE, ca_file=garbage), r"dcs\.ca_file .*garbage.* cannot be used"),
        (settings_of(SECURE_NOWHERE, cert_file=certificates.client), r"dcs\.key_file is missing"),
        (settings_of(SECURE_NOWHERE, key_file=certificates.client_key), r"dcs\.cert_file is missing"),
        (
            settings_of(SECURE_NOWHERE, cert_file=certificates.client, key_file=certificates.untrusted_key),
            r"dcs\.cert_file .*client\.pem.* with dcs\.key_file .*untrusted\.key.* cannot be used",
        ),
    ]
    for settings, message in cases:
        with pytest.raises(ConfigurationError, match=message):
            EtcdDcs(settings, "main", Timeouts())


async def test_unreachable_endpoints_are_listed_in_error(etcd_client: MakeClient) -> None:
    dcs = etcd_client(DcsSettings(endpoints=("http://127.0.0.1:1", "http://no-such-host.invalid:2379")))
    with pytest.raises(DcsUnavailableError, match=r"dcs\.endpoints.*127\.0\.0\.1:1.*no-such-host\.invalid"):
        await dcs.get("/holdfast/x")


@pytest.mark.live
async def test_rehearsal_finds_a_wrong_password_while_the_client_keeps_its_token(
    auth_etcd: AuthenticatedEtcd, keys: DcsKeys, etcd_client: MakeClient
) -> None:
    balancer = auth_etcd.process.url.replace("127.0.0.1", "localhost")
    settings = auth_etcd.settings().model_copy(update={"endpoints": (balancer,)})
    dcs = etcd_client(settings)
    rehearsals = EtcdRehearsals(dcs, settings, "n1")
    for rehearsal in list(rehearsals.plan()):
        await rehearsal.attempt(False)
    (member,) = rehearsals.list_members()
    _, direct, balanced = rehearsals.plan()
    assert [(r.target, r.is_optional) for r in (direct, balanced)] == [(member.name, True), (balancer, False)]
    auth_etcd.password_file.write_text("wrong\n")
    with pytest.raises(DcsUnavailableError, match="invalid user ID or password"):
        await direct.attempt(False)
    assert await dcs.get(keys.cluster_state) is None
    auth_etcd.password_file.write_text("right\n")
    await direct.attempt(False)
