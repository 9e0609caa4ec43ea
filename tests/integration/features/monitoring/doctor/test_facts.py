"""The facts that ``holdfast check setup`` collects from real listeners, files and etcd."""

import asyncio
import contextlib
import json
import ssl
import time
from pathlib import Path

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.features.monitoring.doctor.etcd_inspection import inspect_endpoint
from holdfast.features.monitoring.doctor.host import is_on_dm_crypt
from holdfast.features.monitoring.doctor.listeners import TlsFiles, probe_listener
from holdfast.features.monitoring.doctor.types import TlsState
from holdfast.system.security.pki import CertificateAuthority
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.dcs.fixtures import installation, own_etcd
from tests.support.dcs.harness import EtcdProcess
from tests.support.ports import free_port

__all__ = ["installation", "own_etcd"]  # fixtures

pytestmark = pytest.mark.live

PATIENT = Timeouts(dcs_request_timeout_ms=30_000)


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    authority = CertificateAuthority.create("test")
    issued = authority.issue("n1", ["127.0.0.1"])
    (tmp_path / "ca.crt").write_text(authority.certificate_pem)
    (tmp_path / "other-ca.crt").write_text(CertificateAuthority.create("other").certificate_pem)
    (tmp_path / "host.crt").write_text(issued.certificate_pem)
    (tmp_path / "host.key").write_text(issued.key_pem)
    return tmp_path


@pytest.mark.parametrize("scheme", ["https", "postgresql"])
async def test_listener_is_verified_only_with_its_ca(pki: Path, scheme: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki / "host.crt", pki / "host.key")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            if scheme == "postgresql":
                await reader.readexactly(8)
                writer.write(b"S")
                await writer.start_tls(context)
            await reader.read()

    port = free_port()
    url = f"{scheme}://127.0.0.1:{port}"
    async with await asyncio.start_server(serve, "127.0.0.1", port, ssl=context if scheme == "https" else None):
        facts = [await probe_listener("", url, TlsFiles(ca)) for ca in (pki / "ca.crt", pki / "other-ca.crt", None)]
    assert [listener.tls for listener in facts] == [TlsState.VERIFIED, TlsState.FAILED, TlsState.NO_CA]
    assert (facts[0].expires_at_s or 0) > time.time()
    assert (await probe_listener("", url, TlsFiles())).tls is None


def test_volume_is_encrypted_only_if_all_of_its_devices_are(tmp_path: Path) -> None:
    def add(path: str, uuid: str) -> None:
        (tmp_path / path / "dm").mkdir(parents=True)
        (tmp_path / path / "dm" / "uuid").write_text(uuid)

    assert is_on_dm_crypt(tmp_path / "volume") is None
    add("volume", "LVM-1")
    assert is_on_dm_crypt(tmp_path / "volume") is False
    add("volume/slaves/a", "CRYPT-LUKS2-1")
    assert is_on_dm_crypt(tmp_path / "volume") is True
    add("volume/slaves/b", "CRYPT-INTEGRITY-1")
    assert is_on_dm_crypt(tmp_path / "volume") is False


async def test_etcd_reports_its_members_size_alarms_and_authentication(own_etcd: EtcdProcess, tmp_path: Path) -> None:
    facts = await inspect_endpoint(own_etcd.settings(), own_etcd.url, "/holdfast/main/state", PATIENT)
    assert (facts.problem, facts.alarms, facts.allows_anonymous) == (None, (), True)
    assert [member.id for member in facts.members or ()] == [facts.member_id]
    assert 0 < (facts.size_bytes or 0) < (facts.quota_bytes or 0)

    await own_etcd.post("/v3/auth/user/add", {"name": "root", "password": "secret"})
    await own_etcd.post("/v3/auth/role/add", {"name": "root"})
    await own_etcd.post("/v3/auth/user/grant", {"user": "root", "role": "root"})
    await own_etcd.post(
        "/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": facts.member_id}
    )
    await own_etcd.post("/v3/auth/enable", {})
    (password := tmp_path / "password").write_text("secret")
    settings = DcsSettings(endpoints=(own_etcd.url,), user="root", password_file=password)
    facts = await inspect_endpoint(settings, own_etcd.url, "/holdfast/main/state", PATIENT)
    assert (facts.problem, facts.alarms, facts.allows_anonymous) == (None, ("NOSPACE",), False)


def test_host_is_checked_before_anything_runs(pki: Path) -> None:
    file = pki / "agent.toml"
    (pki / "secret").write_text("secret")
    text = f"""
        cluster.nodes = ["n1", "n2", "n3"]
        dcs.endpoints = ["https://127.0.0.1:{free_port()}"]
        node = {{ name = "n1", state_dir = "{pki}/state" }}
        api = {{ port = {free_port()}, token_file = "{pki}/secret" }}
        tls = {{ ca_file = "{pki}/ca.crt", cert_file = "{pki}/host.crt", key_file = "{pki}/host.key" }}
        [postgres]
        port = {free_port()}
        data_dir = "{pki}/data/main"
        socket_dir = "{pki}"
        superuser_password_file = "{pki}/secret"
        replication_password_file = "{pki}/secret"
    """

    def run(*options: str) -> tuple[int, set[str]]:
        done = holdfast("check", "setup", "--config", file, "--json", *options)
        assert done.stdout, done.stderr
        return done.returncode, {
            f"{r['severity']} {r['code']} {r['subject']}" for r in json.loads(done.stdout)["findings"]
        }

    file.write_text(text)
    own = {"passed postgresql_programs n1", "passed certificate_files n1"}
    status, results = run("--local")
    assert (status, results >= {*own, "unknown not_checked cluster"}) == (0, True), results
    status, results = run()
    assert (status, results >= {*own, "error agent n1", "unknown not_checked n2"}) == (1, True), results
    assert not (pki / "data").exists()
    assert not (pki / "state").exists()

    file.write_text(text.replace("/ca.crt", "/other-ca.crt"))
    done = holdfast("check", "setup", "--config", file, "--local")
    assert (done.returncode, "ERROR n1: the files in [tls] cannot be used" in done.stdout) == (1, True), done.stdout
    assert_refused(holdfast("check", "setup", "--dir", pki, "--local"), "--local needs the file")
