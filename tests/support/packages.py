"""Installation of third-party applications from PyPI, for the few tests that need them."""

import subprocess
import sys

from tools.launcher.installing import find_external_pip, install_environ, which


def install_packages(python: str, *arguments: str) -> None:
    """Run ``pip install`` for the interpreter ``python``, which need not have pip."""
    if which("uv"):
        install = [which("uv"), "pip", "install", "--python", python]
    else:
        pip = find_external_pip(sys.executable)
        assert pip, "could not download packages: install uv or pip"
        install = [*(word.replace("{env}", python) for word in pip), "install"]
    subprocess.run([*install, *arguments], env=install_environ(), check=True)
