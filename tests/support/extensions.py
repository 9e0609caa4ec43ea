"""The recipes of docs/admin/extensions.md, and their checks on any cluster."""

import re
from collections.abc import Callable, Collection
from typing import Any

import yaml

from tests.support.helm.release import wait_until
from tests.support.project_files import ROOT

PAGE = "admin/extensions.md"
HEADINGS = {"vector": "pgvector", "postgis": "PostGIS", "pg_cron": "pg_cron"}

_SESSIONS = """
CREATE TABLE sessions (expires_at timestamptz);
CREATE TABLE runs (roles text);
CREATE RULE record AS ON DELETE TO sessions DO ALSO
    INSERT INTO runs SELECT current_user || ',' || session_user WHERE old.expires_at IS NOT NULL;
"""


def read_block(extension: str, language: str) -> str:
    section = (ROOT / "docs" / PAGE).read_text().partition(f"\n## {HEADINGS[extension]}\n")[2]
    return str(re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)[0])


def merge_recipes(extensions: Collection[str]) -> dict[str, Any]:
    """Return the sections for ``holdfast apply``, which are also values of the chart."""
    merged: dict[str, Any] = {"parameters": {}, "databases": {}}
    for extension in extensions:
        recipe = yaml.safe_load(read_block(extension, "yaml"))
        merged["parameters"] |= recipe.get("parameters", {})
        for name, database in recipe["databases"].items():
            merged["databases"].setdefault(name, {"extensions": []})["extensions"] += database["extensions"]
    return merged


def check_recipes(
    extensions: Collection[str],
    as_application: Callable[[str], str],
    as_superuser: Callable[[str], str],
    switch_over: Callable[[], object],
) -> None:
    """Run the examples before and after a switchover. The first two functions run a script and return its rows."""
    examples = [read_block(extension, "sql") for extension in extensions if extension != "pg_cron"]

    def check() -> None:
        for example in examples:
            assert as_application(example.splitlines()[-1]) == "near"
        if "pg_cron" in extensions:
            as_application("TRUNCATE runs; INSERT INTO sessions VALUES (now())")
            wait_until(lambda: as_application("SELECT count(*) FROM sessions") == "0")
            assert as_application("TABLE runs") == "app,app"

    for example in examples:
        as_application(example)
    if "pg_cron" in extensions:
        as_application(_SESSIONS)
        as_superuser(read_block("pg_cron", "sql"))
        assert as_superuser("SELECT has_schema_privilege('app', 'cron', 'USAGE')") == "f"
        assert as_superuser("SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'trust'") == "0"
    check()
    switch_over()
    check()
