"""The differences that the promotion of a standby would make for clients."""

from collections.abc import Sequence

from holdfast.core.model.server_profile import ServerProfile, build_profile, list_differences
from tests.support.ha.tables import cases

RULES = ["local all all peer", "host all all all ldap ldapbindpasswd=secret"]
PARAMETERS = {"ssl": "on", "shared_preload_libraries": "auto_explain"}


def profile(
    hba: Sequence[str] = RULES, ident: str = "app os db", manual: Sequence[str] = (), **parameters: str
) -> ServerProfile:
    return build_profile(1, hba, [ident], PARAMETERS | parameters, [], b"key", manual)


@cases(
    "standby, facts",
    {
        "equal": (profile(), []),
        "other spelling": (
            profile([RULES[0], " local all  all peer # again", RULES[1]], ssl="true", timezone="GMT"),
            [],
        ),
        "further rules": (profile([*RULES, "host d u all md5"]), []),
        "missing rule": (profile(RULES[:1]), ["has no HBA rule where"]),
        "other order": (profile(RULES[::-1]), ['primary has HBA rule "local']),
        "other password": (profile([RULES[0], RULES[1] + "2"]), ["other options"]),
        "missing map": (profile(ident="holdfast os db"), ["map app"]),
        "other default": (profile(timezone="CET"), ["timezone is 'cet'"]),
        "missing feature": (profile(ssl="off"), ["ssl = on"]),
        "further feature": (profile(wal_level="logical"), []),
        "library by path": (profile(shared_preload_libraries='"/lib/auto_explain.so", other'), []),
        "missing library": (profile(shared_preload_libraries=""), ["library auto_explain"]),
    },
)
def test_only_differences_that_affect_clients_are_listed(standby: ServerProfile, facts: list[str]) -> None:
    for difference, fact in zip(list_differences(standby, profile()), facts, strict=True):
        assert fact in difference
    assert b"secret" not in standby.to_json()


def test_rule_that_was_added_by_hand_would_be_lost() -> None:
    (difference,) = list_differences(profile(), profile(manual=[*RULES, "host d u all md5"]))
    assert "host d u all md5" in difference


def test_rules_for_physical_replication_may_differ() -> None:
    assert profile(["host replication u all md5", *RULES]) == profile()
