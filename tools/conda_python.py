"""Install conda-forge's build of Python: ``python tools/conda_python.py VERSION PREFIX CACHE_DIR [FINAL_PREFIX]``.

FINAL_PREFIX is the path that is written into the programs, if they are to run elsewhere. CONDA_CHANNEL_ALIAS selects a
mirror. The launcher runs this program on whichever Python the machine has, so it must be valid in Python 3.10.
"""

import asyncio
import os
import sys
from pathlib import Path

import rattler

_DEFAULT_CHANNEL_ALIAS = "https://conda.anaconda.org"


async def install(version: str, prefix: str, cache_dir: str, final_prefix: str | None = None) -> None:
    """Install the newest release of a minor ``version``, such as ``3.14``."""
    alias = os.environ.get("CONDA_CHANNEL_ALIAS", _DEFAULT_CHANNEL_ALIAS)
    abi = "cp" + version.replace(".", "")  # the free-threaded build has another
    records = await rattler.solve(
        [alias.rstrip("/") + "/conda-forge"],
        [f"python {version}.* *_{abi}"],
        gateway=rattler.Gateway(cache_dir=Path(cache_dir, "index")),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    await rattler.install(
        records,
        prefix,
        cache_dir=Path(cache_dir, "packages"),
        show_progress=False,
        alternative_target_prefix=final_prefix,
    )


if __name__ == "__main__":
    asyncio.run(install(*sys.argv[1:]))
