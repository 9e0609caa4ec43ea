"""A script that sends HTTP requests, given as a JSON list of arguments of `send`, and prints a list of the results."""

from __future__ import annotations

import http.client
import json
import ssl
import sys
import urllib.error
import urllib.request


def send(url: str, ca: str, client: str | None, body: object = None, token: str | None = None) -> tuple[int, str]:
    """Return the status and the body, or 0 and the error. ``ca`` and ``client`` name directories with TLS files."""
    context = ssl.create_default_context(cafile=f"{ca}/ca.crt")
    if client is not None:
        context.load_cert_chain(f"{client}/tls.crt", f"{client}/tls.key")
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Authorization": token} if token else {})
    try:
        with urllib.request.urlopen(request, context=context) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)


if __name__ == "__main__":
    print(json.dumps([send(*arguments) for arguments in json.loads(sys.argv[1])]))
