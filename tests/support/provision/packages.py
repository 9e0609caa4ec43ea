"""The working tree's Debian packages: ``python -m tests.support.provision.packages SUITE OUTPUT_DIR [OPTION...]``.

``packaging/build`` runs in a minimal system with only Python added. The system is kept among the Debian roots, so that
later builds reuse its compiler and its compiled proxy.
"""

import fcntl
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from tools.debian_root import provide_root, read_proxy_variables
from tools.launcher.environment import ROOT

_ENTER = """
mkdir -p "$0/src" "$0/dist"
mount --bind -o ro "$1" "$0/src"
mount --bind "$2" "$0/dist"
mount --rbind /dev "$0/dev"
mount -t proc proc "$0/proc"
cp /etc/hosts /etc/resolv.conf "$0/etc/"
# Tests may use a snapshot of the archive, whose lists expire after a week. Signatures are still checked.
echo 'Acquire::Check-Valid-Until false; DPkg::Options:: --force-unsafe-io;' >"$0/etc/apt/apt.conf.d/tests"
chroot "$0" sh -ec "$3"
"""
_INSTALL_PYTHON = "command -v python3 || { apt-get update && apt-get install -y --no-install-recommends python3; }"
_NETWORK_VARIABLES = (
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "pip_index_url",
    "pip_trusted_host",
    "conda_channel_alias",
)


def build_packages(suite: str, output: Path, *options: str) -> list[Path]:
    """Run ``packaging/build deb OPTIONS`` on Debian ``suite``, and return the packages, Holdfast's first."""
    minimal = provide_root(suite=suite)
    root = minimal.with_name(f"{suite}-builder")
    output.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            subprocess.run(["cp", "-aT", minimal, root.with_suffix(".new")], check=True)
            root.with_suffix(".new").rename(root)
        build = f"HOLDFAST_ENV_DIR=/var/cache/holdfast /src/packaging/build deb --output /dist {shlex.join(options)}"
        run_in_root(root, output, f"{_INSTALL_PYTHON}\n{build}")
    return [*output.glob("holdfast_*.deb"), *sorted(output.glob("holdfast-*.deb"))]


def run_in_root(root: Path, dist: Path, script: str) -> str:
    """Return the output of a script in ``root``, which has this machine's network, ``/src`` and ``/dist``."""
    shutil.copy(os.environ.get("PIP_CERT", "/etc/ssl/certs/ca-certificates.crt"), root / "etc/pip-ca.crt")
    variables = {name: value for name, value in os.environ.items() if name.lower() in _NETWORK_VARIABLES}
    variables |= read_proxy_variables()
    variables |= {"PATH": "/usr/sbin:/usr/bin", "PIP_CERT": "/etc/pip-ca.crt", "DEBIAN_FRONTEND": "noninteractive"}
    variables["SSL_CERT_FILE"] = variables["PIP_CERT"]
    # The namespaces ensure that an interrupted run leaves no mount or process.
    command = ["setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", _ENTER]
    return subprocess.check_output([*command, root, ROOT, dist, script], env=variables, text=True)


if __name__ == "__main__":
    print(*build_packages(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:]), sep="\n")
