"""Settings of the repositories, and the options that pgBackRest receives for them."""

from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.engines.options import build_storage_options, build_variables
from holdfast.features.backup.settings import BackupSettings, RepositorySettings


def test_s3_without_a_key_uses_the_role_of_the_instance() -> None:
    options = build_storage_options(BackupSettings(repository="s3://bucket", s3_endpoint="https://s3.example.com"))
    assert options.items() >= {"repo1-s3-key-type": "auto", "repo1-s3-bucket": "bucket", "repo1-path": "/"}.items()


def test_storage_options_are_passed_and_others_are_refused_without_their_value(tmp_path: Path) -> None:
    path = tmp_path / "options"
    settings = BackupSettings(repository="azure://container/prefix/", options_file=path)
    path.write_text("[global]\n# comment\nrepo2-azure-key = c2VjcmV0==\n")
    assert build_storage_options(settings) == {
        "repo1-type": "azure",
        "repo1-azure-container": "container",
        "repo1-azure-key": "c2VjcmV0==",
        "repo1-path": "/prefix",
    }
    for line in ("repo1-cipher-pass=secret", "archive-push-queue-max=1", "exclude=base", "secret"):
        path.write_text(line)
        with pytest.raises(ConfigurationError, match="line 1") as raised:
            build_storage_options(settings)
        assert "secret" not in str(raised.value)


def test_second_repository_has_its_own_location_and_key() -> None:
    second = RepositorySettings(repository="/b", key_command=("key",))
    selected = BackupSettings(repository="/a", key_file=Path("/key"), processes=5, second=second).select(2)
    assert (selected.repository, selected.key_file, selected.processes) == ("/b", None, 5)
    with pytest.raises(ValueError, match="equals repository"):
        BackupSettings(repository="/b/", second=second)
    with pytest.raises(ValueError, match="only the first repository would be encrypted"):
        BackupSettings(repository="/a", key_file=Path("/key"), second=RepositorySettings(repository="/b"))


def test_s3_without_a_key_uses_the_web_identity_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::1:role/backup")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", "/token")
    settings = RepositorySettings(repository="s3://bucket", s3_endpoint="https://s3.example.com")
    variables = build_variables(build_storage_options(settings))
    assert variables["PGBACKREST_REPO1_S3_KEY_TYPE"] == "web-id"
    assert variables["AWS_WEB_IDENTITY_TOKEN_FILE"] == "/token"
