"""Errors for certificates that the right CA has signed, but for another time or name."""

import asyncio
import ssl
from datetime import timedelta
from pathlib import Path

import aiohttp
import pytest

from holdfast.api.agent_client import AgentClient, AgentUnavailableError
from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError
from holdfast.dcs.etcd import EtcdDcs
from holdfast.system.security import pki
from holdfast.system.security.tls import create_verifying_context

EXPIRED = "has expired"
EARLY = "is not yet valid"
MISNAMED = "is for another name"


def issue(authority: pki.CertificateAuthority, path: Path, defect: str) -> Path:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pki, "_CLOCK_SKEW", timedelta(days=-2 if defect == EARLY else 2))
        address = "db.example.com" if defect == MISNAMED else "127.0.0.1"
        issued = authority.issue("n1", [address], -1 if defect == EXPIRED else 30)
    path.write_text(issued.certificate_pem + issued.key_pem)
    return path


@pytest.mark.parametrize(("theirs", "ours"), [(EXPIRED, ""), (EARLY, ""), (MISNAMED, ""), ("", EXPIRED), ("", EARLY)])
async def test_error_names_the_defect_and_not_the_ca_file(theirs: str, ours: str, tmp_path: Path) -> None:
    authority = pki.CertificateAuthority.create("test")
    authority.save(tmp_path)
    ca_file = tmp_path / "ca.crt"
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca_file)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(issue(authority, tmp_path / "server.pem", theirs))
    client = issue(authority, tmp_path / "client.pem", ours)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        settings = DcsSettings(endpoints=(url,), ca_file=ca_file, cert_file=client, key_file=client)
        dcs = EtcdDcs(settings, "main", Timeouts())
        try:
            with pytest.raises(ConfigurationError, match=theirs or f"client.pem, which {ours}") as raised:
                await dcs.read_events()
        finally:
            await dcs.close()
        assert "ca_file" not in str(raised.value)
        if theirs:
            connector = aiohttp.TCPConnector(ssl=create_verifying_context(ca_file))
            async with aiohttp.ClientSession(connector=connector) as session:
                with pytest.raises(AgentUnavailableError, match=f"^its certificate .*{theirs}"):
                    await AgentClient(session, url).fetch_report(10_000)
