import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire.saslprep import prepare_password
from holdfast.core.pgwire.scram import (
    MECHANISM,
    PLUS_MECHANISM,
    AuthenticationError,
    ChannelBindingError,
    ScramClient,
    ScramKeys,
    ScramSecret,
    ScramServer,
    derive_keys,
)

SALT = b"0123456789abcdef"


def log_in(server: ScramServer, client: ScramClient, keys: ScramKeys, offered: list[str] | None = None) -> None:
    mechanism = client.choose_mechanism(offered or server.mechanisms)
    assert mechanism is not None
    salt, iterations = client.handle_server_first(server.handle_client_first(client.build_client_first(), mechanism))
    assert (salt, iterations) == (keys.salt, keys.iterations)
    client.verify_server_final(server.handle_client_final(client.build_client_final(keys)))


@given(st.text(min_size=1, max_size=20))
def test_client_and_server_derive_same_keys(password: str) -> None:
    keys = derive_keys(password, SALT, 2)
    server = ScramServer(keys.to_secret(), "server")
    log_in(server, ScramClient("client"), keys)
    assert server.get_keys() == keys


KEYS = derive_keys("right", SALT, 2)


@pytest.mark.parametrize(
    ("server_hash", "client_hash", "chosen"),
    [
        (b"certificate", b"certificate", PLUS_MECHANISM),
        (b"certificate", None, MECHANISM),
        (None, b"certificate", MECHANISM),
        (None, None, MECHANISM),
    ],
)
def test_channel_binding_is_used_if_both_sides_support_it(
    server_hash: bytes | None, client_hash: bytes | None, chosen: str
) -> None:
    server, client = ScramServer(KEYS.to_secret(), "server", end_point=server_hash), ScramClient("client", client_hash)
    assert client.choose_mechanism(server.mechanisms) == chosen
    log_in(server, client, KEYS)
    assert server.get_keys() == KEYS


def test_certificate_mismatch_is_rejected() -> None:
    with pytest.raises(ChannelBindingError, match="another certificate"):
        log_in(ScramServer(KEYS.to_secret(), "server", end_point=b"one"), ScramClient("client", b"another"), KEYS)


def test_modified_gs2_header_is_rejected() -> None:
    server = ScramServer(KEYS.to_secret(), "server")
    server.handle_client_first(b"y,,n=,r=client")
    with pytest.raises(ProtocolViolationError, match="does not match"):
        server.handle_client_final(b"c=biws,r=clientserver,p=" + b"A" * 43 + b"=")


def test_channel_binding_downgrade_is_rejected() -> None:
    server = ScramServer(KEYS.to_secret(), "server", end_point=b"certificate")
    with pytest.raises(ChannelBindingError, match="did not receive the offer"):
        log_in(server, ScramClient("client", b"certificate"), KEYS, [MECHANISM])


@pytest.mark.parametrize(
    ("mechanism", "header", "offers"),
    [
        (PLUS_MECHANISM, b"n,,", True),
        (PLUS_MECHANISM, b"y,,", True),
        (PLUS_MECHANISM, b"p=tls-unique,,", True),
        (MECHANISM, b"p=tls-server-end-point,,", True),
        (PLUS_MECHANISM, b"p=tls-server-end-point,,", False),
        ("PLAIN", b"n,,", True),
    ],
)
def test_inconsistent_mechanism_and_header_are_rejected(mechanism: str, header: bytes, offers: bool) -> None:
    server = ScramServer(KEYS.to_secret(), "server", end_point=b"certificate" if offers else None)
    with pytest.raises(ProtocolViolationError):
        server.handle_client_first(header + b"n=,r=client", mechanism)


def test_no_mechanism_is_chosen_from_unsupported_offer() -> None:
    assert ScramClient("client").choose_mechanism(["OAUTHBEARER", ""]) is None


def test_rfc_7677_example() -> None:
    import base64

    client = ScramClient("rOprNGfwEbeRWgbNEkqO")
    challenge = b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    salt, iterations = client.handle_server_first(challenge)
    assert (salt, iterations) == (base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ=="), 4096)
    client._client_first_bare = "n=user,r=rOprNGfwEbeRWgbNEkqO"  # the example names a user; PostgreSQL's clients do not
    proof = client.build_client_final(derive_keys("pencil", salt, iterations))
    assert proof.endswith(b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    client.verify_server_final(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")


def test_wrong_password_is_rejected() -> None:
    server = ScramServer(derive_keys("right", SALT, 2).to_secret(), "server")
    with pytest.raises(AuthenticationError):
        log_in(server, ScramClient("client"), derive_keys("wrong", SALT, 2))


def test_unknown_user_is_rejected_despite_valid_proof() -> None:
    keys = derive_keys("right", SALT, 2)
    with pytest.raises(AuthenticationError):
        log_in(ScramServer(keys.to_secret(), "server", user_exists=False), ScramClient("client"), keys)


def test_client_refuses_a_server_without_the_secret() -> None:
    keys = derive_keys("right", SALT, 2)
    client = ScramClient("client")
    client.handle_server_first(ScramServer(keys.to_secret(), "server").handle_client_first(client.build_client_first()))
    client.build_client_final(keys)
    with pytest.raises(AuthenticationError):
        client.verify_server_final(b"v=" + b"A" * 43 + b"=")


@given(st.binary(max_size=80))
def test_server_rejects_random_bytes(data: bytes) -> None:
    secret = derive_keys("x", SALT, 1).to_secret()
    with pytest.raises(ProtocolViolationError):
        ScramServer(secret, "server").handle_client_first(b"p=" + data)
    server = ScramServer(secret, "server")
    server.handle_client_first(b"n,,n=,r=client")
    with pytest.raises((ProtocolViolationError, AuthenticationError, ChannelBindingError)):
        server.handle_client_final(data)


@pytest.mark.parametrize(
    "challenge",
    [
        b"",
        b"r=other,s=QUJD,i=1",
        b"r=client,s=QUJD,i=1",
        b"r=clientx,s=?,i=1",
        b"r=clientx,s=QUJD,i=0",
        b"r=clientx,s=QUJD,i=9999999",
        b"r=clientx,s=QUJD",
        b"s=QUJD,r=clientx,i=1",
        b"r=clientx,s=QUJD,i=-1",
    ],
)
def test_client_rejects_malformed_challenge(challenge: bytes) -> None:
    with pytest.raises(ProtocolViolationError):
        ScramClient("client").handle_server_first(challenge)


@pytest.mark.parametrize(
    "text",
    ["", "md5abc", "SCRAM-SHA-256$4096:QUJD$QUJD:QUJD", "SCRAM-SHA-256$x:QUJD$QUJD:QUJD", "SCRAM-SHA-256$1:!$A:A"],
)
def test_malformed_secret_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="SCRAM secret"):
        ScramSecret.parse(text)


def test_repr_omits_keys() -> None:
    keys = derive_keys("x", SALT, 1)
    assert "client_key" not in repr(keys)
    assert "stored_key" not in repr(keys.to_secret())


@pytest.mark.parametrize(
    ("password", "prepared"),
    [
        ("pencil", b"pencil"),
        ("I\u00adX", b"IX"),  # RFC 4013, section 3
        ("\u00aa", b"a"),
        ("\u2168", b"IX"),
        ("a\u00a0b", b"a b"),
        ("\u0627\u0031", "\u0627\u0031".encode()),  # prohibited, so left unchanged
        ("x\u0007\u00aa", "x\u0007\u00aa".encode()),
    ],
)
def test_saslprep(password: str, prepared: bytes) -> None:
    assert prepare_password(password) == prepared
