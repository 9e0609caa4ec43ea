"""Parameters that must be at least as high on a standby as on the server that wrote its WAL.

Recovery records the primary's values in the control file. With a lower value a standby does not start, and a running
one pauses replay (PostgreSQL manual, "Hot Standby", "Administrator's Overview").
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import run_program
from holdfast.system.account import OsUser

RECOVERY_PARAMETERS: Final[Mapping[str, str]] = {
    "max_connections": "max_connections setting",
    "max_worker_processes": "max_worker_processes setting",
    "max_wal_senders": "max_wal_senders setting",
    "max_prepared_transactions": "max_prepared_xacts setting",
    "max_locks_per_transaction": "max_locks_per_xact setting",
}
"""The label of each parameter in the output of ``pg_controldata``."""


async def read_required_parameters(installation: Installation, data_dir: Path, user: OsUser | None) -> dict[str, int]:
    """Return each parameter's minimum; empty if the control file is unreadable. Raises HostEnvironmentError."""
    result = await run_program(installation, ["pg_controldata", "-D", str(data_dir)], user)
    fields = dict(line.split(":", 1) for line in result.stdout.splitlines() if ":" in line)
    return {name: int(fields[label]) for name, label in RECOVERY_PARAMETERS.items() if label in fields}


async def build_recovery_options(installation: Installation, data_dir: Path, user: OsUser | None) -> list[str]:
    """Return postmaster options that raise each parameter that is configured too low. Raises HostEnvironmentError.

    An invalid configuration yields no options; the start that follows reports it.
    """
    required = await read_required_parameters(installation, data_dir, user)
    # As the first option, -C leaves the data directory untouched and sees includes and ALTER SYSTEM.
    results = await asyncio.gather(
        *(run_program(installation, ["postgres", "-C", name, "-D", str(data_dir)], user) for name in required)
    )
    return [
        f"--{name}={minimum}"
        for (name, minimum), configured in zip(required.items(), results, strict=True)
        if configured.status == 0 and int(configured.stdout) < minimum
    ]
