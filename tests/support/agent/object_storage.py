"""Fake S3 server that verifies signatures and checksums, and can be made to fail."""

import hashlib
import hmac
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime

from aiohttp import web

from holdfast.core.model.secret import Secret
from holdfast.system.storage.s3 import S3Credentials

KEY = S3Credentials("AKIDEXAMPLE", Secret("secret/of+it"))
_SIGNED = re.compile(r"SignedHeaders=([a-z0-9;-]+), Signature=([0-9a-f]{64})\Z")


def build_authorization_header(
    credentials: S3Credentials, region: str, method: str, target: str, headers: Mapping[str, str], at: datetime
) -> str:
    """Compute an AWS Signature Version 4 header. ``target`` is the encoded path and query string."""
    day, timestamp = f"{at:%Y%m%d}", f"{at:%Y%m%dT%H%M%SZ}"
    names = sorted(headers)
    lines = [f"{name}:{headers[name].strip()}\n" for name in names]
    path, _, query = target.partition("?")
    query = "&".join(sorted(p if "=" in p else f"{p}=" for p in query.split("&") if p))
    canonical = "\n".join((method, path, query, "".join(lines), ";".join(names), headers["x-amz-content-sha256"]))
    scope = f"{day}/{region}/s3/aws4_request"
    digest = hashlib.sha256(canonical.encode()).hexdigest()
    key = f"AWS4{credentials.secret.get_secret_value()}".encode()
    for part in (day, region, "s3", "aws4_request", f"AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{digest}"):
        key = hmac.digest(key, part.encode(), "sha256")
    signed = ";".join(names)
    credential = f"{credentials.access_key_id}/{scope}"
    return f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={signed}, Signature={key.hex()}"


@dataclass
class FakeStorage:
    """S3 server that stores objects by path and fails after ``refuses_after`` further requests."""

    endpoint: str = ""
    objects: dict[str, bytes] = field(default_factory=dict)
    refuses_after: int | None = None
    parts: dict[int, bytes] = field(default_factory=dict)

    async def put(self, request: web.Request) -> web.Response:
        """Handle a request. Return 503 when failing, 403 for a wrong signature and 400 for a checksum mismatch."""
        body = await request.read()
        if self.refuses_after is not None:
            if self.refuses_after == 0:
                return web.Response(status=503, text="<Code>SlowDown</Code>")
            self.refuses_after -= 1
        result = _SIGNED.search(request.headers["authorization"])
        if result is None:
            return web.Response(status=400)
        headers = {name: request.headers[name] for name in result[1].split(";")}
        at = datetime.strptime(request.headers["x-amz-date"], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
        if (
            build_authorization_header(KEY, "us-east-1", request.method, request.raw_path, headers, at)
            != request.headers["authorization"]
        ):
            return web.Response(status=403, text="<Code>SignatureDoesNotMatch</Code>")
        if hashlib.sha256(body).hexdigest() != request.headers["x-amz-content-sha256"]:
            return web.Response(status=400, text="<Code>XAmzContentSHA256Mismatch</Code>")
        if "uploads" in request.query:
            self.parts.clear()
            return web.Response(text="<Result><UploadId>1</UploadId></Result>")
        if "partNumber" in request.query:
            self.parts[int(request.query["partNumber"])] = body
        elif request.method == "POST":
            self.objects[request.path] = b"".join(part for _, part in sorted(self.parts.items()))
            return web.Response(text="<Result><ETag>1</ETag></Result>")
        elif request.method == "PUT":
            self.objects[request.path] = body
        return web.Response(headers={"ETag": "1"})


@asynccontextmanager
async def storage() -> AsyncIterator[FakeStorage]:
    """Run a `FakeStorage` on a free port."""
    result = FakeStorage()
    app = web.Application(client_max_size=1 << 30)
    app.router.add_route("*", "/{path:.*}", result.put)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        result.endpoint = f"http://127.0.0.1:{runner.addresses[0][1]}"
        yield result
    finally:
        await runner.cleanup()
