"""The rules of the HTTP middleware."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_client.errors import LeaseLost, OutcomeUnknown
from holdfast_client.http import COOKIE, Problem, RequestRules, problem_for

OLD, NEW = "old secret of the test", "new secret of the test"
POSITION = "7:0/3000148"


def check(headers: dict[str, str], secret: str | list[str] = OLD) -> object:
    result = RequestRules(secret, 10, require_key=False).check("POST", headers, secure=False)
    return result.code if isinstance(result, Problem) else result


def cookie(secret: str | list[str] = OLD) -> str:
    return RequestRules(secret, 10, False).cookie_headers(None, POSITION, secure=False)[0][1].split(";")[0]


@pytest.mark.parametrize("header", ["a-1", '"a-1"', " a-1\t"])
def test_key_is_accepted_with_or_without_quotes(header: str) -> None:
    assert check({"idempotency-key": header}) == ("a-1", None)


@pytest.mark.parametrize("header", ["", '""', '"a', "a b", "a,a", "a\n", "a\0", "é", "a" * 256])
def test_malformed_or_repeated_key_is_rejected(header: str) -> None:
    assert check({"idempotency-key": header}) == "invalid_idempotency_key"


def test_required_key_applies_only_to_methods_that_are_not_idempotent() -> None:
    rules = RequestRules(OLD, 10, require_key=True)
    methods = ("GET", "PUT", "DELETE", "POST", "PATCH")
    assert [m for m in methods if isinstance(rules.check(m, {}, False), Problem)] == ["POST", "PATCH"]


@pytest.mark.parametrize(
    ("length", "expected"),
    [("10", (None, None)), ("11", "body_too_large"), ("-1", "invalid_length"), ("²", "invalid_length")],
)
def test_declared_length_is_checked(length: str, expected: object) -> None:
    assert check({"content-length": length}) == expected


def test_cookie_is_found_beside_malformed_cookies() -> None:
    assert check({"cookie": f'a={{"b": 1, "c; d; {cookie()}; e="'}) == (None, POSITION)


def test_first_secret_signs_and_all_verify() -> None:
    assert check({"cookie": cookie(OLD)}, [NEW, OLD]) == (None, POSITION)
    assert check({"cookie": cookie([NEW, OLD])}, NEW) == (None, POSITION)
    assert check({"cookie": cookie(OLD)}, NEW) == "invalid_position_cookie"


@given(st.text(st.characters(codec="latin-1")))
def test_arbitrary_cookie_never_yields_position(value: str) -> None:
    assert check({"cookie": f"{COOKIE}={value}"}) in ("invalid_position_cookie", (None, None))


def test_forged_cookie_that_cannot_be_deleted_is_rejected_only_once() -> None:
    forged = cookie().replace("7:", "9:")
    problem = RequestRules(OLD, 10, False).check("GET", {"cookie": forged}, secure=True)
    assert isinstance(problem, Problem)
    reset = dict(problem.headers)["set-cookie"]
    assert reset.endswith("HttpOnly; SameSite=Lax; Secure")
    assert check({"cookie": f"{forged}; {reset.split(';')[0]}"}) == (None, None)


@pytest.mark.parametrize("secret", ["", "short", [], [OLD, ""]])
def test_weak_secret_is_refused(secret: str | list[str]) -> None:
    with pytest.raises(ValueError, match="secret"):
        RequestRules(secret, 10, False)


def test_exception_group_reports_unknown_outcome_and_hides_no_other_error() -> None:
    problem = problem_for(ExceptionGroup("", [LeaseLost("lease"), OutcomeUnknown("k")]))
    assert problem is not None
    assert problem.code == "outcome_unknown"
    assert problem_for(ExceptionGroup("", [LeaseLost("lease"), KeyError()])) is None
