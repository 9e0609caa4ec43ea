"""The locales of this host (PostgreSQL manual, "Locale Support")."""

import os
from typing import Final

import structlog

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.programs import run_executable

_log = structlog.get_logger(__name__)

_CATEGORIES: Final = ("LC_COLLATE", "LC_CTYPE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")
_installed = {"C", "POSIX"}
"""The locales that have been found, so that the periodic health check starts no process for them."""


async def is_locale_missing(name: str) -> bool:
    """Return whether the C library is known to lack a locale.

    A new process is asked, because the library remembers a failure even after the locale has been installed.
    """
    if name in _installed:
        return False
    try:
        result = await run_executable(["locale", "charmap"], None, variables={"LC_ALL": name})
    except HostEnvironmentError:
        return False  # musl has no such program, and accepts every name
    if "Cannot set LC_" in result.stderr:
        return True
    _installed.add(name)
    return False


async def build_locale_variables() -> dict[str, str]:
    """Return the variables that give initdb the locale of this process's environment, with messages in English."""
    variables = {"LC_ALL": "", "LC_MESSAGES": "C"}
    for category in _CATEGORIES:
        name = next(filter(None, map(os.environ.get, ("LC_ALL", category, "LANG"))), "C")
        if await is_locale_missing(name):  # ssh passes on the locale of the operator's machine
            _log.warning("initdb.locale_not_installed", category=category, locale=name, used="C")
            name = "C"
        variables[category] = name
    # The encoding is UTF8, in which the locale C would treat only ASCII characters as letters.
    if variables["LC_CTYPE"] in ("C", "POSIX") and not await is_locale_missing("C.UTF-8"):
        variables["LC_CTYPE"] = "C.UTF-8"
    return variables
