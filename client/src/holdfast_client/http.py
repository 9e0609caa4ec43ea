"""Pure rules of the HTTP middleware: idempotency keys, the position cookie, the body limit and error responses.

Error bodies follow RFC 9457. The header follows the IETF draft "The Idempotency-Key HTTP Header Field".
"""

import hashlib
import hmac
import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus

from holdfast_client.errors import InvalidKey, KeyReused, LeaseHeld, LeaseLost, OutcomeUnknown, Overloaded, Unavailable

COOKIE = "holdfast_position"
COOKIE_MAX_AGE_S = 3600
MAX_BODY_BYTES = 1 << 20
MIN_SECRET_LENGTH = 16
# Printable ASCII without space, quotation mark, backslash and the comma with which servers join repeated headers.
_KEY = re.compile(r'("?)([!#-+\--\[\]-~]{1,255})\1')
_LENGTH = re.compile(r"[0-9]{1,18}")

Headers = list[tuple[str, str]]


@dataclass(frozen=True)
class Problem:
    """An error response. `code` is stable; `detail` is for a human reader."""

    status: int
    code: str
    detail: str
    extra_headers: tuple[tuple[str, str], ...] = ()

    @property
    def body(self) -> bytes:
        title = HTTPStatus(self.status).phrase
        return json.dumps({"title": title, "status": self.status, "code": self.code, "detail": self.detail}).encode()

    @property
    def headers(self) -> Headers:
        content = [("content-type", "application/problem+json"), ("content-length", str(len(self.body)))]
        return [*content, ("cache-control", "no-store"), *self.extra_headers]


INVALID_LENGTH = Problem(400, "invalid_length", "Content-Length is not the length of the request body.")
LENGTH_REQUIRED = Problem(411, "length_required", "This server cannot read a chunked body. Send Content-Length.")
_KEY_REQUIRED = Problem(400, "idempotency_key_required", "The request has no Idempotency-Key. Send a random UUID.")
_INVALID_KEY = Problem(
    400, "invalid_idempotency_key", "Idempotency-Key is malformed or repeated. Send one key, such as a random UUID."
)


def problem_for(error: BaseException | None) -> Problem | None:
    """Return the response for an error of this library, or None for any other error."""
    match error:
        case KeyReused():
            return Problem(422, "idempotency_key_reused", "The key was used for a different request. Use a new key.")
        case OutcomeUnknown():
            detail = "The request may have taken effect. Repeat it only with the same Idempotency-Key."
            return Problem(503, "outcome_unknown", detail, _retry_after(error.retry_after))
        case Unavailable():
            code = "overloaded" if isinstance(error, Overloaded) else "unavailable"
            detail = "The service cannot answer now. Repeat the request after the delay in Retry-After."
            return Problem(503, code, detail, _retry_after(error.retry_after))
        case InvalidKey():
            return _INVALID_KEY
        case LeaseHeld():
            return Problem(409, "lease_held", "Another process is performing this operation. Repeat the request later.")
        case LeaseLost():
            return Problem(409, "lease_lost", "The lease for this operation has expired. Start the operation again.")
        case BaseExceptionGroup():  # raised by task groups, which also wrap a single error
            problems = [problem for inner in error.exceptions if (problem := problem_for(inner))]
            if len(problems) == len(error.exceptions):
                return max(problems, key=lambda problem: problem.code == "outcome_unknown")
    return None


def _retry_after(delay_s: float) -> tuple[tuple[str, str]]:
    return (("retry-after", str(max(1, math.ceil(delay_s)))),)


class RequestRules:
    """The checks that a request must pass before the application sees it."""

    def __init__(self, secret: str | Sequence[str], max_body_bytes: int, require_key: bool) -> None:
        secrets = [secret] if isinstance(secret, str) else list(secret or ())
        if not secrets or any(len(each) < MIN_SECRET_LENGTH for each in secrets):
            raise ValueError(
                f"the cookie secret is missing or shorter than {MIN_SECRET_LENGTH} characters; "
                "generate one with secrets.token_urlsafe(32)"
            )
        if max_body_bytes < 0:
            raise ValueError(f"max_body_bytes is {max_body_bytes}; it must not be negative")
        self._secrets = [each.encode() for each in secrets]
        self._require_key = require_key
        self.max_body_bytes = max_body_bytes
        self.too_large = Problem(413, "body_too_large", f"The request body exceeds {max_body_bytes} bytes.")

    def check(self, method: str, headers: Mapping[str, str], secure: bool) -> tuple[str | None, str | None] | Problem:
        """Return the request's key and position, or its rejection. Header names are in lower case."""
        if length := headers.get("content-length"):
            if not _LENGTH.fullmatch(length):
                return INVALID_LENGTH
            if int(length) > self.max_body_bytes:
                return self.too_large
        key = None
        if (header := headers.get("idempotency-key")) is not None:
            if not (match := _KEY.fullmatch(header.strip(" \t"))):
                return _INVALID_KEY
            key = match[2]
        elif self._require_key and method in ("POST", "PATCH"):
            return _KEY_REQUIRED
        # http.cookies would discard the whole header because of another application's malformed cookie.
        pairs = (pair.strip().partition("=") for pair in re.split("[;,]", headers.get("cookie", "")))
        cookies = [value.strip('"') for name, _, value in pairs if name == COOKIE and value]
        for cookie in cookies:
            position, _, signature = cookie.rpartition(".")
            if any(hmac.compare_digest(signature.encode(), _sign(secret, position)) for secret in self._secrets):
                return key, position or None
        if cookies:
            # Deleting would miss a cookie with another domain or path. A valid empty one takes precedence over it.
            detail = "The position cookie is not valid and has been reset. Repeat the request."
            return Problem(400, "invalid_position_cookie", detail, (self._cookie("", secure),))
        return key, None

    def cookie_headers(self, received: str | None, current: str | None, secure: bool) -> Headers:
        """Return the headers that send the position to the client, if the request has changed it."""
        return [self._cookie(current, secure)] if current and current != received else []

    def _cookie(self, position: str, secure: bool) -> tuple[str, str]:
        value = f"{position}.{_sign(self._secrets[0], position).decode()}"
        attributes = f"Max-Age={COOKIE_MAX_AGE_S}; Path=/; HttpOnly; SameSite=Lax" + ("; Secure" if secure else "")
        return "set-cookie", f"{COOKIE}={value}; {attributes}"


class Middleware[App]:
    """The arguments of the ASGI and WSGI middleware.

    `secret` signs the cookie; of several, the first signs and all verify. With `require_key`, POST and PATCH requests
    need a key. The body is read before the application is called, so that a rejected request changes nothing.
    """

    def __init__(
        self, app: App, *, secret: str | Sequence[str], max_body_bytes: int = MAX_BODY_BYTES, require_key: bool = False
    ) -> None:
        self.app = app
        self._rules = RequestRules(secret, max_body_bytes, require_key)


def hash_request(method: str, path: str, query: str, content_type: str, body: bytes) -> bytes:
    """Return the fingerprint of a request as it was sent, because parsing can make different requests equal."""
    return hashlib.sha256(json.dumps([method, path, query, content_type]).encode() + body).digest()


def _sign(secret: bytes, position: str) -> bytes:
    return hmac.new(secret, f"{COOKIE}={position}".encode(), hashlib.sha256).hexdigest()[:32].encode()
