"""``holdfast cluster certificates``."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli.certificates import certificates
from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.security.tls import check_certificates


def run(arguments: str) -> str:
    result = CliRunner().invoke(certificates, arguments.split(), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture(autouse=True)
def issued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run("create-ca old")
    run("issue db1 db1.example 10.0.0.1 --ca old --days 1")


def test_renewal_changes_key_and_issuer_but_not_names_or_mode(tmp_path: Path) -> None:
    tls = TlsSettings(ca_file=tmp_path / "new/ca.crt", cert_file=tmp_path / "db1.crt", key_file=tmp_path / "db1.key")
    old_key = tls.key_file.read_text()
    assert tls.key_file.stat().st_mode & 0o777 == 0o600
    tls.key_file.chmod(0o640)
    run("create-ca new")
    (renewed,) = json.loads(run("renew db1.crt --ca new --json"))
    assert (renewed["name"], renewed["addresses"]) == ("db1", ["db1.example", "10.0.0.1"])
    assert tls.key_file.read_text() != old_key
    assert tls.key_file.stat().st_mode & 0o777 == 0o640
    assert check_certificates(tls) == []


@pytest.mark.parametrize("arguments", ["create-ca old", "issue db1 --ca old", "renew db1.crt old/ca.crt --ca old"])
def test_refused_command_changes_no_file(tmp_path: Path, arguments: str) -> None:
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.*")}
    with pytest.raises(ConfigurationError):
        run(arguments)
    assert {path: path.read_bytes() for path in tmp_path.rglob("*.*")} == before
