"""Schema dumps, and the SQL of Django's contrib migrations.

As a program, it prints that SQL as JSON and applies it directly to the database in ``DATABASE_DSN``.
"""

import io
import json
import os
import subprocess
import sys
from pathlib import Path

import psycopg
from psycopg.conninfo import conninfo_to_dict

APPS = ("contenttypes", "auth", "admin", "sessions", "sites", "flatpages", "redirects")


def dump_schema(bin_dir: Path, dsn: str) -> str:
    command = [str(bin_dir / "pg_dump"), "--schema-only", "--dbname", dsn]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return "\n".join(line for line in lines if not line.startswith(("\\restrict", "\\unrestrict")))  # random keys


def apply_django_migrations(dsn: str) -> dict[str, str]:
    """Run the output of ``sqlmigrate`` for all contrib migrations directly, and return it by migration."""
    environment = {**os.environ, "DATABASE_DSN": dsn}
    done = subprocess.run([sys.executable, __file__], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    scripts: dict[str, str] = json.loads(done.stdout)
    return scripts


def _main() -> None:
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connection
    from django.db.migrations.loader import MigrationLoader

    options = conninfo_to_dict(dsn := os.environ["DATABASE_DSN"])
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=[f"django.contrib.{app}" for app in APPS])
    django.setup()
    graph, scripts = MigrationLoader(connection).graph, {}
    with psycopg.connect(dsn, autocommit=True) as direct:
        for app, name in dict.fromkeys(node for leaf in graph.leaf_nodes() for node in graph.forwards_plan(leaf)):
            # sqlmigrate reads the names of constraints from the database, so each migration is applied in turn.
            call_command("sqlmigrate", app, name, stdout=(output := io.StringIO()), no_color=True)
            scripts[f"{app}_{name}"] = output.getvalue()
            direct.execute(output.getvalue().encode())
    json.dump(scripts, sys.stdout)


if __name__ == "__main__":
    _main()
