"""The agent's verdict on the MD5 responses and certificates that clients have presented to a proxy."""

from typing import Any

import pytest

from holdfast.agent import role_lookup
from holdfast.agent.role_lookup import RoleReader, build_role_routes
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.role_lookup import CertificateCheck, ClientTrust, LoginCheck, Md5Check
from holdfast.core.pgwire.md5 import compute_md5_response
from tests.support.agent.context import fake, returning
from tests.support.cli.cluster import build_request
from tests.support.simulated_time import in_simulated_time

SECRET = "md5" + "0" * 32
MD5 = Md5Check(salt_hex="01020304", response=compute_md5_response(SECRET, b"\1\2\3\4").decode())
CERTIFICATE = CertificateCheck(trust_digest="current", name="app", map=None, is_sole_proof=False)


def create_reader(*results: list[tuple[object, ...]]) -> RoleReader:
    rows = iter(results)
    return RoleReader(lambda: fake(fetch=returning(lambda *_: next(rows))))


@pytest.mark.parametrize(
    ("rows", "is_accepted"),
    [
        ([(SECRET, None, [])], True),
        ([(SECRET, 1000, [])], True),
        ([(SECRET, 999, [])], False),
        ([("md5" + "1" * 32, None, [])], False),
        ([(None, None, [])], False),
        ([], False),
    ],
)
@in_simulated_time
async def test_md5_secret_is_revealed_only_for_a_valid_password(
    monkeypatch: pytest.MonkeyPatch, rows: list[tuple[object, ...]], is_accepted: bool
) -> None:
    monkeypatch.setattr(role_lookup, "time", fake(time=lambda: 1000))
    result = await create_reader(rows).check(LoginCheck(role="app", proof=MD5))
    assert (result.refusal is None, result.md5_secret) == (is_accepted, SECRET if is_accepted else None)


@pytest.mark.parametrize(
    ("changes", "trust_error", "is_privileged", "verdict"),
    [
        ({}, None, True, "accepted"),
        ({}, "unreadable", False, "refused"),
        *(({"trust_digest": digest}, None, False, "refused") for digest in "az"),
        ({"name": "other"}, None, False, "refused"),
        ({"name": None, "map": "none"}, None, False, "accepted"),
        ({"name": "other", "map": "all"}, None, False, "accepted"),
        ({"map": "none"}, None, False, "refused"),
        ({"map": "invalid"}, None, False, "refused"),
        ({"is_sole_proof": True}, None, False, "accepted"),
        ({"is_sole_proof": True}, None, True, "forbidden"),
        ({"is_sole_proof": True}, None, None, "forbidden"),
    ],
)
@in_simulated_time
async def test_certificate_needs_the_current_trust_and_a_matching_name_and_never_suffices_for_a_privileged_role(
    monkeypatch: pytest.MonkeyPatch,
    changes: dict[str, object],
    trust_error: str | None,
    is_privileged: bool | None,
    verdict: str,
) -> None:
    maps = {"all": True, "none": False, "invalid": ConfigurationError("invalid")}
    monkeypatch.setattr(role_lookup, "is_mapped", returning(lambda fetch, name, *_: maps[name]))
    monkeypatch.setattr(
        role_lookup, "read_client_trust", returning(lambda _: ClientTrust(digest="current", error=trust_error))
    )
    reader = create_reader([(None, None, ["app"])], [(is_privileged,)])
    result = await reader.check(LoginCheck(role="app", proof=CERTIFICATE.model_copy(update=changes)))
    assert (result.refusal is None, result.is_forbidden) == (verdict == "accepted", verdict == "forbidden")


@pytest.mark.parametrize("instance", [None, fake(configuration=fake(isolation_hba=()))])
@in_simulated_time
async def test_malformed_lookup_is_refused_and_a_witness_or_an_isolated_node_answers_none(instance: Any) -> None:
    routes = build_role_routes(instance)
    assert all(route.needs_cluster_token for route in routes)
    for name, statuses in (("", [400, 400, 400, 421]), ("a\0", [400, 400, 400, 421]), ("app", [421, 400, 400, 421])):
        responses = [await route.handler(build_request(route.method, {}, {"name": name})) for route in routes]
        assert [response.status for response in responses] == statuses
