"""The users file, the cache of queried users, and the credentials for server logins."""

import math
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.role_lookup import RoleAccess
from holdfast.core.pgwire.scram import ScramKeys, derive_keys
from holdfast.proxy.pool import users as users_module
from holdfast.proxy.pool.users import KeysMissingError, ServerCredentials, UserRegistry


def make_keys(salt: bytes) -> ScramKeys:
    return derive_keys("pw", salt, 1)


SECRET, OTHER_SECRET = (make_keys(salt).to_secret().to_stored() for salt in (b"a", b"b"))


def accepts(users: UserRegistry, name: str, password: str) -> bool:
    secret, exists = users.get_secret(name)
    return exists and derive_keys(password, secret.salt, secret.iterations).to_secret() == secret


@pytest.mark.parametrize(
    ("text", "passwords"),
    [
        ("# a b\n\n ; c d\n", {}),
        ("  a  two words \nb #", {"a": "two words", "b": "#"}),
        ('"a ""b""" "c ""d"""', {'a "b"': 'c "d"'}),
        ('a "\nb "x\nc x"\nd "x"', {"a": '"', "b": '"x', "c": 'x"', "d": "x"}),
    ],
)
def test_users_file_is_parsed(text: str, passwords: dict[str, str]) -> None:
    users = UserRegistry.parse(text)
    assert {name: user.password for name in users if (user := users.find_valid_user(name))} == passwords


@pytest.mark.parametrize("line", ["b", "a hidden", 'b ""', "b md5" + "0" * 32, "b SCRAM-SHA-256$hidden"])
def test_invalid_line_is_reported_by_number_without_its_secret(line: str) -> None:
    with pytest.raises(ConfigurationError, match="line 2:") as raised:
        UserRegistry.parse(f"a pw\n{line}")
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("content", [None, b"\xff"])
def test_unreadable_file_is_a_configuration_error(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "users").write_bytes(content)
    with pytest.raises(ConfigurationError, match="No such file" if content is None else "UTF-8"):
        UserRegistry.load(tmp_path / "users")


@pytest.mark.parametrize(
    ("owner", "reader", "tolerated_bits"), [(0, 0, []), (1, 1, []), (0, 1, [0o040]), (1, 0, []), (2, 1, [])]
)
def test_only_a_file_of_root_may_be_read_through_its_group(
    monkeypatch: pytest.MonkeyPatch, owner: int, reader: int, tolerated_bits: list[int]
) -> None:
    def warns(mode: int) -> bool:
        status = SimpleNamespace(st_uid=owner, st_mode=mode)
        with capture_logs() as logs:
            UserRegistry.load(SimpleNamespace(read_text=lambda encoding: "", stat=lambda: status))  # type: ignore[arg-type]
        return bool(logs)

    monkeypatch.setattr(os, "geteuid", lambda: reader)
    assert not warns(0o700)
    assert [bit for bit in (1, 2, 4, 8, 16, 32) if not warns(0o600 | bit)] == tolerated_bits


@pytest.mark.parametrize(
    ("old", "new", "is_kept"),
    [("pw", "pw", True), ("pw", "new", False), (SECRET, SECRET, True), (SECRET, OTHER_SECRET, False)],
)
async def test_reload_keeps_the_keys_of_an_unchanged_user(old: str, new: str, is_kept: bool) -> None:
    users = UserRegistry.parse(f"a {old}\nremoved pw")
    users.get_secret("a")
    users.add_keys("a", make_keys(b"a"))
    await users.get_keys("a", b"a", 1)
    users.replace_users(UserRegistry.parse(f"added pw\na {new}"))
    user = users.find_valid_user("a")
    assert user is not None
    assert (list(users), bool(user.keys)) == (["added", "a"], is_kept)


@pytest.mark.parametrize(("line", "token"), [("auth pw", None), (f"auth {SECRET}", None), ("", "token"), ("", None)])
def test_proxies_with_a_common_secret_give_an_unknown_user_the_same_salt(line: str, token: str | None) -> None:
    first, second = UserRegistry.parse(line), UserRegistry.parse(line)
    for users in (first, second):
        users.seed_mock_auth("auth", token)
    secret, exists = first.get_secret("x")
    assert (len(secret.salt), exists) == (16, False)
    assert (secret == second.get_secret("x")[0]) == bool(line or token)
    assert secret.salt != first.get_secret("y")[0].salt


def test_password_expires_but_the_access_stays_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 100.0)
    users = UserRegistry({})
    access = RoleAccess(can_log_in=True)
    for valid_until_s, is_valid in ((100.1, True), (100.0, False)):
        users.update_queried_user("a", SECRET, valid_until_s, access)
        assert (users.find_valid_user("a") is not None, users.get_access("a")) == (is_valid, access)


@pytest.mark.parametrize("access", [None, RoleAccess(), RoleAccess(can_log_in=True)])
def test_user_without_a_password_is_cached_only_if_it_can_log_in(access: RoleAccess | None) -> None:
    users = UserRegistry({})
    users.update_queried_user("a", SECRET)
    users.update_queried_user("a", None, access=access)
    assert users.find_valid_user("a") is None
    assert (users.get_cache_age_s("a") < math.inf) == (access is not None and access.can_log_in)


def test_least_recently_queried_user_leaves_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(users_module, "CACHED_USERS_MAX", 2)
    users = UserRegistry({})
    for name in "abac":
        users.update_queried_user(name, SECRET)
    assert [name for name in "abc" if users.find_valid_user(name)] == ["a", "c"]


@pytest.mark.parametrize(("name", "kept"), [("queried", b"adef"), ("listed", b"abcdef")])
def test_queried_user_keeps_its_four_newest_keys(name: str, kept: bytes) -> None:
    users = UserRegistry.parse(f"listed {SECRET}")
    users.update_queried_user("queried", SECRET)
    for salt in b"abcdaef":
        users.add_keys(name, make_keys(bytes([salt])))
    user = users.find_valid_user(name)
    assert user is not None
    assert b"".join(sorted(salt for salt, _ in user.keys)) == kept


async def test_keys_for_a_server_need_the_password_or_a_proof_with_the_same_salt() -> None:
    users = UserRegistry.parse(f"listed {SECRET}\nplain pw")
    users.update_queried_user("changed", SECRET)
    users.add_keys("changed", make_keys(b"a"))
    users.update_queried_user("changed", OTHER_SECRET)
    users.update_queried_user("unproved", SECRET)
    assert await users.get_keys("changed", b"a", 1) == make_keys(b"a")  # for a standby that lags
    assert await users.get_keys("plain", b"b", 1) == make_keys(b"b")
    fixes = {"absent": "add a line", "listed": "pg_authid", "changed": "has changed", "unproved": "HBA"}
    for name, fix in fixes.items():
        with pytest.raises(KeysMissingError, match=fix):
            await users.get_keys(name, b"b", 1)


@pytest.mark.parametrize(
    ("password", "pauses_s"), [(b"pw", [2, 4, 8, 16, 32, 64, 128, 256, 300, 300]), (None, [2, 2, 2])]
)
def test_only_the_pause_of_an_ldap_password_doubles(
    monkeypatch: pytest.MonkeyPatch, password: bytes | None, pauses_s: list[int]
) -> None:
    now_s = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    credentials = ServerCredentials(ldap_password=password)
    for pause_s in pauses_s:
        credentials.record_refusal("n1", "refused")
        now_s += pause_s - 0.5
        credentials.record_refusal("n1", "concurrent")
        assert (credentials.is_paused("n1"), credentials.is_paused("n2")) == (True, False)
        now_s += 0.5
        assert not credentials.is_paused("n1")
    credentials.record_success("n1")
    assert not credentials.pauses


def test_credentials_are_merged_by_user_and_database_while_a_session_holds_them() -> None:
    users = UserRegistry({})
    shared = users.share_credentials({"user": "a"}, ServerCredentials(b"old", "old", True))
    shared.record_refusal("n1", "refused")
    users.share_credentials({"user": "a", "database": "a"}, ServerCredentials(md5_secret="new"))
    users.share_credentials({"user": "a", "replication": "database"}, ServerCredentials(b"new"))
    users.share_credentials({"user": "a", "replication": "on"}, ServerCredentials(b"physical"))
    users.share_credentials({"user": "a", "database": "b"}, ServerCredentials(b"other"))
    assert (shared.ldap_password, shared.md5_secret, shared.uses_certificate) == (b"new", "new", True)
    assert not shared.pauses
    del shared
    assert users.get_credentials({"user": "a"}).ldap_password is None


def test_changed_plain_password_of_a_queried_user_replaces_the_old_one() -> None:
    users = UserRegistry({})
    users.update_queried_user("a", "old")
    assert accepts(users, "a", "old")
    former, _ = users.get_secret("a")
    users.update_queried_user("a", "new")
    users.add_keys("a", derive_keys("old", former.salt, former.iterations))  # a login that began before the change
    assert (accepts(users, "a", "old"), accepts(users, "a", "new")) == (False, True)
