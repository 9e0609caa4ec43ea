"""The outcome of a key whose row is absent, from the agents' HTTP API (docs/client/outcomes.md)."""

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from holdfast_client.errors import Unavailable, UsageError


@dataclass(frozen=True)
class Outcome:
    """The outcome of a key. `value` is the stored result, for as long as the key's row exists."""

    status: Literal["committed", "aborted", "lost", "in progress", "unknown"]
    reason: str
    value: Any = None


@dataclass(frozen=True)
class OutcomeApi:
    """The addresses of the agents, such as ``http://db1:8008``, and the API token in ``api.read_token_file``."""

    urls: Sequence[str]
    token: str = field(repr=False)
    timeout: float = 10.0

    def __post_init__(self) -> None:
        if not self.urls or not all(url.startswith(("http://", "https://")) for url in self.urls):
            raise ValueError("urls must be a list of the agents' addresses, each starting with http://.")

    def look_up(self, token: str, epoch: int | None) -> Outcome:
        """Ask each agent until the primary's agent answers. Raise `Unavailable` if none does."""
        query = urllib.parse.urlencode({"token": token} | ({} if epoch is None else {"epoch": str(epoch)}))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.addheaders = [("Authorization", f"Bearer {self.token.strip()}")]
        failures = []
        for url in self.urls:
            try:
                with opener.open(f"{url.rstrip('/')}/v1/outcome?{query}", timeout=self.timeout) as response:
                    body = json.load(response)
                return Outcome(body["outcome"], body["reason"])
            except urllib.error.HTTPError as error:
                error.close()
                if error.code in (400, 401, 403):
                    hint = "Check the epoch." if error.code == 400 else "Use the token in api.read_token_file."
                    raise UsageError(f"{url} rejected the lookup with status {error.code}. {hint}") from None
                failures.append(f"{url}: status {error.code}")
            except (OSError, ValueError, http.client.HTTPException) as error:
                failures.append(f"{url}: {error}")
        raise Unavailable(f"could not reach the primary's agent ({'; '.join(failures)}). Try again later.")
