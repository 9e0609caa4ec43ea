"""The operator's configuration files, as PostgreSQL would read them."""

from pathlib import Path

import pytest

from holdfast.postgres.config import SIZED_COMMENT
from holdfast.postgres.config_files import ConfigReader, ServerFiles, render_settings
from tests.support.postgres.files import Tree, write_tree


def read(data_dir: Path, files: Tree) -> ServerFiles:
    write_tree(data_dir, {"postgresql.conf": "", "pg_hba.conf": "", **files})
    return ConfigReader(data_dir, lambda path: not path.name.startswith("forbidden")).read()


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A.b = 1 # comment", "1"),
        ("a.b 1GB", "1GB"),
        ("a.b=''", ""),
        (r"a.b = 'it''s \'#\t\q\\'", "it's '#\tq\\"),
        (r"a.b = '\303\244\1014\501'", "äA4A"),
        ("# a.b = 1", None),
        ("a.b = 'unterminated", None),
    ],
)
def test_setting_is_parsed_and_can_be_written_again(tmp_path: Path, line: str, value: str | None) -> None:
    settings = {} if value is None else {"a.b": value}
    assert read(tmp_path, {"postgresql.conf": line}) == ServerFiles(base=settings)
    settings["c"] = "two\nlines"
    assert read(tmp_path, {"postgresql.conf": render_settings(settings)}).base == settings


def test_settings_of_the_agent_are_kept_apart_and_those_sized_for_the_host_are_omitted(tmp_path: Path) -> None:
    found = read(
        tmp_path,
        {
            "postgresql.conf": "a = base\nb = base\ninclude 'holdfast.conf'",
            "holdfast.conf": f"b = agent\nc = agent\nd = 1\ne = 2\n{SIZED_COMMENT} d e\nb = agent",
            "postgresql.auto.conf": "c = auto",
            "pg_hba.conf": "local all all peer\n# postgres.hba\nfirst\n# holdfast config\nsecond",
            "pg_ident.conf": "map a\\\n\tb # comment",
        },
    )
    agent = {"b": "agent", "c": "agent"}
    assert found == ServerFiles({"a": "base", "b": "base"}, {"c": "auto"}, agent, ("first", "second"), ("map a b",))
    assert found.effective == {"a": "base", "b": "agent", "c": "auto"}


INCLUDED: Tree = {
    **{f"d/{name}": f"a {name.strip('.')}" for name in ("2.conf", "1.conf", "3.txt", ".4.conf")},
    "d/nested": "include 1.conf",
    "forbidden": "a x",
    "link": Path("forbidden"),
    "forbidden.d/1.conf": "a x",
    "loop": Path("loop"),
}


@pytest.mark.parametrize(
    ("directive", "values", "unreadable"),
    [
        ("include d/nested", ["1.conf"], None),
        ("include_if_exists d/2.conf", ["2.conf"], None),
        ("include_dir d", ["1.conf", "2.conf"], None),
        ("include_if_exists missing", [], None),
        ("include missing", [], "missing"),
        ("include d", [], "d"),
        ("include loop", [], "loop"),
        ("include_if_exists link", [], "link"),
        ("include_dir missing", [], "missing"),
        ("include_dir forbidden.d", [], "forbidden.d"),
    ],
)
def test_includes_are_expanded_and_an_unreadable_one_remains_among_the_rules(
    tmp_path: Path, directive: str, values: list[str], unreadable: str | None
) -> None:
    found = read(tmp_path, {**INCLUDED, "postgresql.conf": directive, "pg_hba.conf": directive})
    assert found.base == ({"a": values[-1]} if values else {})
    assert found.hba == ((directive,) if unreadable else tuple(f"a {value}" for value in values))
    assert found.unreadable == ((unreadable,) if unreadable else ())


@pytest.mark.parametrize(
    ("rule", "expanded"),
    [
        ('host @d/names,x "a # b" trust', 'host a,"b c",inner,x "a # b" trust'),
        ('host @"d/more" @ "@d/more"', 'host inner @ "@d/more"'),
        ("host @missing", "host @missing"),
        ("include a b", "include a b"),
    ],
)
def test_lists_of_names_are_expanded_in_a_rule(tmp_path: Path, rule: str, expanded: str) -> None:
    files = {"pg_hba.conf": rule, "d/names": 'a, "b c" # comment\n@more', "d/more": "inner"}
    assert read(tmp_path, files).hba == (expanded,)


@pytest.mark.parametrize(
    ("name", "reference"), [("postgresql.conf", "include f"), ("pg_hba.conf", "include f"), ("pg_hba.conf", "@f")]
)
@pytest.mark.parametrize("depth", [10, 11])
def test_files_are_nested_at_most_ten_deep(tmp_path: Path, name: str, reference: str, depth: int) -> None:
    files = {f"f{number}": f"{reference}{number + 1}" for number in range(1, depth)}
    assert read(tmp_path, {name: f"{reference}1", **files, f"f{depth}": ""}).unreadable == ("f11",) * (depth > 10)


def test_only_the_two_main_files_are_required(tmp_path: Path) -> None:
    assert set(ConfigReader(tmp_path, lambda path: True).read().unreadable) == {"postgresql.conf", "pg_hba.conf"}
