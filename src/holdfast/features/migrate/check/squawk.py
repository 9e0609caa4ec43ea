"""The linter squawk (https://squawkhq.com), which is an optional dependency."""

import json
import os
import shutil
import sysconfig
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.migrate.check.types import Advice
from holdfast.postgres.programs import run_executable

_SYNTAX_RULE: Final = "syntax-error"


async def lint(text: str, major: int) -> list[Advice]:
    """Return the findings for PostgreSQL ``major``. A ``.squawk.toml`` in or above the current directory applies.

    Raises `HostEnvironmentError` if squawk is missing or fails.
    """
    search_path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    if (program := shutil.which("squawk", path=search_path)) is None:
        raise HostEnvironmentError("squawk is not installed: install Holdfast as pg-holdfast[migrate]")
    command = [program, "--reporter=json", f"--pg-version={major}.0"]
    result = await run_executable(command, None, stdin=text, working_dir=Path.cwd())
    try:
        advice = [Advice(item["line"] + 1, item["rule_name"], item["message"]) for item in json.loads(result.stdout)]
    except (ValueError, LookupError, TypeError) as error:
        detail = " ".join(result.combined_output.split())
        raise HostEnvironmentError(f"squawk failed: {detail}. Check its version and .squawk.toml") from error
    # After a syntax error, squawk reports each further token of the statement.
    first_error = next((item for item in advice if item.rule == _SYNTAX_RULE), None)
    return [item for item in dict.fromkeys(advice) if item.rule != _SYNTAX_RULE or item == first_error]
