"""Administration pages begin with a command, and the commands and options in the manual exist."""

import re
from collections.abc import Iterator

import click
import pytest

from holdfast.cli import main, walk_commands
from tests.support.project_files import ROOT, relative

MAX_WORDS_BEFORE_COMMAND = 80

_COMMANDS = {"": main, **dict(walk_commands())}
_CODE = re.compile(r"```(?P<language>\w*)\n(?P<block>.*?)```|`(?P<span>[^`]+)`", re.DOTALL)
_INVOCATION = re.compile(r"(?:^|\$ |\$\(|\./|-- |&& |; |sudo |ssh \S+ )holdfast +([^#|;&<>)]*)")
_QUOTED = re.compile(r"'[^']*'|\"[^\"]*\"")


def find_command_lines(markdown: str) -> Iterator[str]:
    """Yield the arguments of each invocation of ``holdfast`` in a shell block or a code span."""
    for code in _CODE.finditer(markdown):
        if code["span"]:
            lines = [code["span"].replace("\n", " ")]
        elif code["language"] in ("sh", "console", ""):
            lines = code["block"].replace("\\\n", " ").splitlines()
        else:
            continue
        for line in lines:
            yield from _INVOCATION.findall(_QUOTED.sub("VALUE", line.strip()))


def find_unknown_words(line: str) -> list[str]:
    """Return the subcommands and options that do not exist. Values are not checked, as many are placeholders."""
    words = [word.strip("[]") for word in line.split()]
    if words[:1] in (["test"], ["lint"], ["mutate"]):
        return []  # a command of the launcher
    length = max(count for count in range(len(words) + 1) if " ".join(words[:count]) in _COMMANDS)
    command = _COMMANDS[" ".join(words[:length])]
    rest = words[length:]
    takes_arguments = any(isinstance(parameter, click.Argument) for parameter in command.params)
    if rest and rest[0][:1].islower() and not takes_arguments:
        return rest[:1]
    options = {"-h", "--help"}.union(*(parameter.opts + parameter.secondary_opts for parameter in command.params))
    return [word for word in rest if re.match(r"--?[a-z]", word) and word.partition("=")[0] not in options]


def test_administration_pages_begin_with_a_command() -> None:
    late = []
    for page in sorted(ROOT.glob("docs/admin/*.md")):
        introduction, *rest = re.split(r"```(?:sh|console|sql)\n", page.read_text())
        if not rest or len(introduction.split()) > MAX_WORDS_BEFORE_COMMAND:
            late.append(page.name)
    assert not late, f"no command block within {MAX_WORDS_BEFORE_COMMAND} words: {late}"


def test_commands_and_options_in_the_manual_exist() -> None:
    problems = [
        f"{relative(page)}: holdfast {line}: unknown {unknown}"
        for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
        for line in find_command_lines(page.read_text())
        if (unknown := find_unknown_words(line))
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("markdown", "unknown"),
    [
        ("Run `holdfast doctor`.", ["doctor"]),
        ("Run `holdfast status\nslot`.", ["slot"]),
        ("```sh\n./holdfast switchover \\\n  --leader=n2  # not --this\n```", ["--leader=n2"]),
        ("```sh\nssh root@a holdfast node drop n2\n```", ["drop"]),
        ("`holdfast config set --hba 'a --b' | grep -c x`", []),
    ],
)
def test_unknown_command_or_option_is_found(markdown: str, unknown: list[str]) -> None:
    assert [find_unknown_words(line) for line in find_command_lines(markdown)] == [unknown]
