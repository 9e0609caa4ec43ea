"""Report of the installed PostgreSQL and etcd, from which the ./holdfast launcher decides what to download.

Run as ``python -m holdfast.sandbox.inventory``. For speed, it imports no third-party packages.
"""

from __future__ import annotations

import json

from holdfast.model.errors import HoldfastError
from holdfast.postgres.installation import find_default_installation
from holdfast.sandbox.etcd_installation import find_etcd


def take_inventory() -> dict[str, dict[str, str]]:
    """Return each server's ``path`` and, in ``lacks``, the reason to download another. Either may be empty."""
    return {"postgresql": _probe_postgresql(), "etcd": _probe_etcd()}


def _probe_postgresql() -> dict[str, str]:
    try:
        return {"path": find_default_installation().get_program_path("postgres"), "lacks": ""}
    except HoldfastError as error:
        return {"path": "", "lacks": str(error)}


def _probe_etcd() -> dict[str, str]:
    try:
        installation = find_etcd()
    except HoldfastError as error:
        return {"path": "", "lacks": str(error)}
    warning = f"{installation} can lose consistency when it is killed; 3.4.22, 3.5.6 and newer do not"
    return {"path": str(installation.path), "lacks": "" if installation.survives_kill else warning}


if __name__ == "__main__":
    print(json.dumps(take_inventory()))
