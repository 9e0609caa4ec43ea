"""The console's static files, and the origins that may use an agent's API from a browser."""

import json
import re
from collections.abc import Callable, Iterable
from functools import partial
from importlib import resources
from pathlib import PurePath
from typing import Final

from aiohttp import web

from holdfast.core.model.topology import CONSOLE_PATH, ClusterTopology
from holdfast.system.http_server import PublicHandler, Site

_MEDIA_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_ORIGIN: Final = re.compile(r"(https?)://([a-z0-9._-]+|\[[0-9a-f:.]+\]):(\d+)")
_BASE_POLICY: Final = "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_HEADERS: Final = {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff"}


def list_member_origins(topology: ClusterTopology, scheme: str) -> dict[str, str]:
    """Return the origin (RFC 6454) of each member's API, by name. Addresses with another scheme are omitted."""
    origins = {}
    for name in (*topology.nodes, *topology.witnesses):
        address = topology.addresses.get(name)
        if address and (match := _ORIGIN.fullmatch(address.api_url.lower())) and match[1] == scheme:
            origins[name] = match[0].removesuffix(":443" if scheme == "https" else ":80")
    return origins


def build_site(get_topology: Callable[[], ClusterTopology], scheme: str) -> Site:
    """Read the files now, so that neither a stalled disk nor an upgrade of the package affects a later request."""
    files = {
        file.name: file.read_bytes()
        for file in resources.files("holdfast.features.console").joinpath("assets").iterdir()
    }
    read_shared = resources.files("holdfast.system.html").joinpath  # `report.page` would import the template engine
    files["uplot.css"] = read_shared("uPlot.min.css").read_bytes()
    script = (read_shared(f"uPlot.{name}").read_bytes() for name in ("LICENSE.txt", "iife.min.js"))
    files["uplot.js"] = b"/*\n%s*/\n%s" % tuple(script)

    def list_origins() -> list[str]:
        return list(list_member_origins(get_topology(), scheme).values())

    def serve(name: str) -> web.Response:
        body = files[name]
        policy = _BASE_POLICY
        if name == "index.html":
            policy += "; script-src 'self'; style-src 'self'; img-src 'self'; require-trusted-types-for 'script'"
            policy += f"; connect-src 'self' {_format_sources(list_origins())}"
        elif name == "report.html":  # the sandbox gives it an origin of its own, without access to the token
            policy += "; sandbox allow-scripts; script-src 'unsafe-inline'; style-src 'unsafe-inline'"
            body = body.replace(b"MEMBER_ORIGINS", json.dumps(list_origins()).encode())
        headers = {**_HEADERS, "Content-Security-Policy": policy}
        return web.Response(body=body, content_type=_MEDIA_TYPES[PurePath(name).suffix], headers=headers)

    pages: dict[str, PublicHandler] = {f"{CONSOLE_PATH}/{name}": partial(serve, name) for name in files}
    pages |= dict.fromkeys((CONSOLE_PATH, f"{CONSOLE_PATH}/"), partial(serve, "index.html"))
    pages["/"] = lambda: web.Response(status=302, headers={"Location": CONSOLE_PATH})
    return Site(pages, list_origins)


def _format_sources(origins: Iterable[str]) -> str:
    """Format CSP sources. Their grammar has no IPv6 addresses or underscores, so such a host becomes a wildcard."""
    return " ".join(re.sub(r"//(\[.*\]|[^:]*_[^:]*)", "//*", origin) for origin in origins)
