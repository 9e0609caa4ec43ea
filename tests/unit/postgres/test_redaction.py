"""Redaction of passwords in configuration files and statements."""

import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.secret import redact_text
from holdfast.postgres.redaction import redact_configuration


@pytest.mark.parametrize(
    "line",
    [
        "primary_conninfo = 'host=h password=sesame user=u'",
        "primary_conninfo = 'host=h password=''se same'' user=u'",
        "primary_conninfo 'postgresql://u:sesame@h/db'",
        "#primary_conninfo = 'password=sesame'",
        "primary_conninfo = 'password=\\'sesame'  # and so on",
        "host all all 0.0.0.0/0 ldap ldapserver=h ldapbindpasswd=sesame",
        'hostssl all all ::/0 radius radiussecrets="sesame,sesame"',
        "ssl_passphrase_command = 'echo sesame'",
        "archive_command = 'AWS_SECRET_ACCESS_KEY=sesame push %p'",
        "restore_command = 'curl https://u:sesame@h/%f'",
        "something that is no setting: password sesame",
    ],
)
def test_password_in_configuration_is_redacted(line: str) -> None:
    text = redact_configuration(f"work_mem = 4MB\n{line}\nport = 1\n")
    assert "sesame" not in text
    assert "se same" not in text
    assert text.startswith("work_mem = 4MB\n")
    assert text.endswith("\nport = 1\n")
    assert text.count("\n") == 3


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER ROLE a PASSWORD 'sesame'",
        "CREATE USER a WITH ENCRYPTED PASSWORD 'it''s sesame' LOGIN",
        "ALTER ROLE a PASSWORD $x$sesame$x$",
        "SELECT dblink_connect('host=h password=sesame')",
        "CREATE SUBSCRIPTION s CONNECTION 'postgresql://u:sesame@h/db'",
    ],
)
def test_password_in_statement_is_redacted(statement: str) -> None:
    assert "sesame" not in redact_text(statement)


def test_text_without_password_is_unchanged() -> None:
    text = "password_encryption = scram-sha-256\nhost all all 127.0.0.1/32 password\nlisten_addresses = '*'\n"
    assert redact_configuration(text) == text
    assert redact_text("SELECT 1 FROM tokens") == "SELECT 1 FROM tokens"


@given(st.text(alphabet="abc =#'\n\t\\$@:/", max_size=200))
def test_lines_without_secret_keywords_are_unchanged(text: str) -> None:
    if "://" not in text:
        assert redact_configuration(text) == text


@given(st.text(max_size=200))
def test_arbitrary_text_does_not_raise(text: str) -> None:
    redact_configuration(text)
    redact_text(text)


@pytest.mark.parametrize(
    "text",
    ["token" * 20_000, "token" + " " * 50_000, "a://:" * 30_000, "".join(f"token $a{n}$ " for n in range(20_000))],
    ids=["word", "spaces", "urls", "dollar quotes"],
)
def test_redaction_takes_linear_time(text: str) -> None:
    began_s = time.thread_time()
    redact_text(text)
    assert time.thread_time() - began_s < 1
