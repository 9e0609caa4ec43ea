"""The programs and privileges that the node needs."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from holdfast_lab.sandbox.etcd_installation import find_etcd
from tests.support.ci import NOT_APPLICABLE
from tests.support.kubernetes.supervisor import list_cgroups
from tools.launcher.environment import PROGRAMS_DIR
from tools.launcher.installing import acquire_lock, choose_env_root
from tools.launcher.servers import CONDA_PROGRAMS, create_conda_environment

_DEBIAN_PACKAGES = {
    "/usr/lib/cni/bridge": "containernetworking-plugins",
    "cc": "gcc",
    "ip": "iproute2",
    "pgrep": "procps",
    **{name: name for name in ("buildah", "containerd", "iptables", "openssl", "runc")},
}
_CONDA_PACKAGES = {
    "coredns": "coredns",
    "helm": "kubernetes-helm",
    "kube-apiserver": "kubernetes-server=1.34",
    "kubectl": "kubernetes-client=1.34",
    "kubelet": "kubernetes-node=1.34",
}


def find_missing_prerequisite() -> str | None:
    """Return the reason why this machine cannot run the node, if there is one."""
    if os.geteuid() != 0:
        return "the Kubernetes node requires root"
    if missing := [package for program, package in _DEBIAN_PACKAGES.items() if not shutil.which(program)]:
        return f"the Kubernetes node requires the packages {', '.join(missing)}"
    groups = list_cgroups()
    if "memory" not in groups or not all(os.access(group, os.W_OK) for group in groups.values()):
        return f"{NOT_APPLICABLE}the Kubernetes node requires writable cgroups of version 1"
    command = ["unshare", "--net", "--cgroup", "--pid", "--fork", "--mount-proc", "ip", "link", "add", "type", "bridge"]
    probe = subprocess.run(command, capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        return f"the Kubernetes node requires namespaces and a bridge: {probe.stderr.strip()}"
    if _needs_download() and not any(map(shutil.which, CONDA_PROGRAMS)):
        return f"downloading Kubernetes requires one of {', '.join(CONDA_PROGRAMS)}"
    return None


def provide_search_path() -> str:
    """Return a PATH with this Python, etcd, Kubernetes, Helm and CoreDNS. Raises InstallError if a download fails."""
    target = _find_download_dir()
    lock_fd = acquire_lock(choose_env_root())
    try:
        if _needs_download():
            unfinished = target.with_suffix(".new")
            shutil.rmtree(unfinished, ignore_errors=True)
            create_conda_environment(list(_CONDA_PACKAGES.values()), str(unfinished), lock_fd)
            unfinished.rename(target)
    finally:
        os.close(lock_fd)
    directories = [Path(sys.executable).parent, target / "bin", *os.get_exec_path(), find_etcd().path.parent]
    return os.pathsep.join(map(str, directories))


def _find_download_dir() -> Path:
    return Path(choose_env_root(), PROGRAMS_DIR, "kubernetes")


def _needs_download() -> bool:
    return not _find_download_dir().exists() and not all(map(shutil.which, _CONDA_PACKAGES))
