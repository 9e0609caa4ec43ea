"""Bearer tokens of the HTTP API (RFC 6750)."""

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError
from holdfast.system.security.file_cache import FileCache


class Tokens:
    """The current tokens of one or more sources. A server accepts all of them, and a client sends the first."""

    def __init__(self, *sources: str | Iterable[str] | FileCache[list[str]]) -> None:
        self._sources = sources

    @classmethod
    def from_file(cls, path: Path, setting: str) -> Tokens:
        """Follow a file with one token per line. Raises `ConfigurationError`, which names ``setting``."""
        return cls(FileCache([path], partial(_read_tokens, path, setting)))

    def __iter__(self) -> Iterator[str]:
        for source in self._sources:
            if isinstance(source, str):
                yield source
            else:
                yield from source.get() if isinstance(source, FileCache) else source

    @property
    def headers(self) -> dict[str, str]:
        """The headers that authorize a request; none without a token."""
        token = next(iter(self), None)
        return {} if token is None else {"Authorization": f"Bearer {token}"}


def _read_tokens(path: Path, setting: str) -> list[str]:
    try:
        tokens = [token for line in path.read_text().splitlines() if (token := line.strip())]
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        raise ConfigurationError(f"{setting}: cannot read {path} ({reason})") from error
    if not tokens:
        raise ConfigurationError(f"{setting}: {path} is empty: write a token into it")
    return tokens
