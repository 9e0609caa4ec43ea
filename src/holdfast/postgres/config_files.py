"""The operator's configuration files, read into values that refer to no other file.

The syntax is that of the PostgreSQL manual, "Parameter Interaction via the Configuration File" and "The pg_hba.conf
File". The server itself cannot be asked, because it does not start if an included file is missing.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from holdfast.postgres.config import CONF_FILE, SIZED_COMMENT, quote_setting
from holdfast.system.file_status import is_regular_file

_MAX_DEPTH: Final = 10
_INCLUDES: Final = ("include", "include_if_exists", "include_dir")
_SETTING: Final = re.compile(r"\s*([^\W\d][\w.$]*)\b\s*=?\s*(?:'((?:[^'\\]|\\.|'')*)'|([^\s'#=]+))\s*(?:#.*)?")
_ESCAPE: Final = re.compile(rb"''|\\([0-7]{1,3}|.)")
_CONTROL_CHARACTERS: Final = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t"}
_WITHOUT_COMMENT: Final = re.compile(r'(?:"[^"]*"|[^#])*')
_TOKEN: Final = re.compile(r'(?:"[^"]*"|[^\s",])+')


@dataclass(frozen=True, slots=True)
class ServerFiles:
    """The content of a server's configuration files and of those that they include. Names are in lower case."""

    base: dict[str, str] = field(default_factory=dict)
    """``postgresql.conf``, without ``holdfast.conf``."""
    auto: dict[str, str] = field(default_factory=dict)
    """The values of ALTER SYSTEM."""
    parameters: dict[str, str] = field(default_factory=dict)
    """The values that the agent adds. They override ``base``, and ``auto`` overrides them."""
    hba: tuple[str, ...] = ()
    ident: tuple[str, ...] = ()
    unreadable: tuple[str, ...] = ()
    """The files whose content is lacking."""

    @property
    def effective(self) -> dict[str, str]:
        return self.base | self.parameters | self.auto


class ConfigReader:
    """Reader of the files of ``data_dir``, and of the included ones whose real path ``may_read`` accepts. It blocks."""

    def __init__(self, data_dir: Path, may_read: Callable[[Path], bool]) -> None:
        self._data_dir = data_dir
        self._may_read = may_read
        self._unreadable: list[str] = []

    def read(self, parameters: Mapping[str, str] | None = None, hba: Iterable[str] | None = None) -> ServerFiles:
        """Return the files. ``parameters`` and ``hba`` take the place of those that the agent has last written."""
        directory = self._data_dir
        if parameters is None:
            written = self._read_settings(directory / CONF_FILE, is_optional=True)
            text = self._read_text(directory / CONF_FILE, is_optional=True)
            sized = text.partition(f"\n{SIZED_COMMENT}")[2].partition("\n")[0].split()
            parameters = {name: value for name, value in written.items() if name not in sized}
        if hba is None:
            text = self._read_text(directory / "pg_hba.conf")
            # The agent's own rules precede these headings.
            hba = _split_rules(re.split(r"(?m)^# (?:holdfast config|postgres\.hba)$", text, maxsplit=1)[-1])
        ident = _split_rules(self._read_text(directory / "pg_ident.conf", is_optional=True))
        return ServerFiles(
            base=self._read_settings(directory / "postgresql.conf"),
            auto=self._read_settings(directory / "postgresql.auto.conf", is_optional=True),
            parameters=dict(parameters),
            hba=tuple(self.expand_rules(hba, directory)),
            ident=tuple(self.expand_rules(ident, directory)),
            unreadable=tuple(dict.fromkeys(self._unreadable)),
        )

    def _read_text(self, path: Path, depth: int = 0, *, is_optional: bool = False) -> str:
        try:
            if self._may_read(path.resolve()) and depth <= _MAX_DEPTH:
                if is_regular_file(path):
                    return path.read_text(encoding="utf-8", errors="replace")
                if is_optional:
                    return ""
        except OSError, RuntimeError:  # the latter for a loop of links
            pass
        self._unreadable.append(str(path).removeprefix(f"{self._data_dir}/"))
        return ""

    def _list_included(self, directive: str, path: Path) -> list[Path]:
        """Return the files of a directive. An unreadable directory is returned itself, so that it is reported."""
        try:
            if directive == "include_dir" and self._may_read(path.resolve()):
                return sorted(p for p in path.iterdir() if p.suffix == ".conf" and not p.name.startswith("."))
        except OSError, RuntimeError:
            pass
        return [path]

    def _read_settings(self, path: Path, depth: int = 0, *, is_optional: bool = False) -> dict[str, str]:
        settings = {}
        lines = self._read_text(path, depth, is_optional=is_optional).split("\n")
        for match in filter(None, map(_SETTING.fullmatch, lines)):
            name = match[1].lower()
            value = match[3] or _ESCAPE.sub(_unescape, match[2].encode()).decode(errors="replace")
            if name not in _INCLUDES:
                settings[name] = value
            elif path.parent / value != self._data_dir / CONF_FILE:
                for included in self._list_included(name, path.parent / value):
                    settings |= self._read_settings(included, depth + 1, is_optional=name == "include_if_exists")
        return settings

    def expand_rules(self, rules: Iterable[str], directory: Path, depth: int = 0) -> Iterator[str]:
        """Replace includes and ``@file``. A reference to an unreadable file remains, because it may reject clients."""
        for rule in _split_rules("\n".join(rules)):
            directive, *arguments = _TOKEN.findall(rule) or [""]
            if directive not in _INCLUDES or len(arguments) != 1:
                yield _TOKEN.sub(lambda token: self._expand_token(token[0], directory, depth), rule)
                continue
            for path in self._list_included(directive, directory / arguments[0].strip('"')):
                failures = len(self._unreadable)
                text = self._read_text(path, depth + 1, is_optional=directive == "include_if_exists")
                if len(self._unreadable) > failures:
                    yield rule
                yield from self.expand_rules([text], path.parent, depth + 1)

    def _expand_token(self, token: str, directory: Path, depth: int) -> str:
        if not token.startswith("@") or len(token) == 1:
            return token
        path = directory / token[1:].replace('"', "")
        names = _TOKEN.findall(" ".join(_split_rules(self._read_text(path, depth + 1))))
        return ",".join(self._expand_token(name, path.parent, depth + 1) for name in names) or token


def render_settings(settings: Mapping[str, str]) -> str:
    """Return the lines of a configuration file."""
    return "".join(f"{name} = {quote_setting(value)}".replace("\n", "\\n") + "\n" for name, value in settings.items())


def _split_rules(text: str) -> list[str]:
    lines = re.sub(r"\\\r?\n", "", text).replace("\t", " ").split("\n")
    return list(filter(None, (_WITHOUT_COMMENT.findall(line)[0].strip() for line in lines)))


def _unescape(match: re.Match[bytes]) -> bytes:
    if match[1] is None:
        return b"'"
    if match[1][0] in b"01234567":
        return bytes([int(match[1], 8) % 256])
    return _CONTROL_CHARACTERS.get(match[1], match[1])
