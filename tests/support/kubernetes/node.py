"""A single-node Kubernetes in private namespaces, without a route to any other network.

``python -m tests.support.kubernetes.node DIR [ARCHIVE...]`` runs one with these images until it is interrupted.
"""

import ctypes
import json
import os
import shlex
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.kubernetes.programs import find_missing_prerequisite, provide_search_path
from tools.launcher.environment import ROOT

NODE_NAME = "k8s-node"
_TIMEOUT_S = 300
_CTR = ("ctr", "--namespace", "k8s.io")
_DEFAULT_CLASS = "standard"
_VOLUME_COUNTS = {_DEFAULT_CLASS: 60, "shared": 1}


class CommandError(subprocess.CalledProcessError):
    """A failed command, with its output in the message."""

    def __str__(self) -> str:
        return f"{shlex.join(map(str, self.cmd))} exited with status {self.returncode}\n{self.stdout}{self.stderr}"


class KubernetesNode:
    """A running node. Its logs, including those of the pods, are in ``directory / "log"``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._children: list[subprocess.Popen[str]] = []

    @classmethod
    @contextmanager
    def start(cls, directory: Path) -> Iterator[KubernetesNode]:
        """Run a node in a new directory. Both are removed when the context or this process ends."""
        search_path = provide_search_path()
        node = cls(directory.resolve())
        directory.mkdir(mode=0o700)
        (directory / "log").mkdir()
        (directory / "path").write_text(search_path)
        with (
            (directory / "log/node.log").open("w") as log,
            subprocess.Popen(
                [sys.executable, "-m", "tests.support.kubernetes.supervisor", node.directory],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env=node._build_variables(),
                start_new_session=True,
            ),
        ):
            try:
                node._wait_until_ready()
                yield node
            finally:
                node.kill_commands()

    @classmethod
    def attach(cls, directory: Path | str) -> KubernetesNode:
        """Return the node that another process runs in this directory."""
        node = cls(Path(directory).resolve())
        if not (node._find_init() / "cwd").samefile(directory):
            raise RuntimeError(f"no Kubernetes node runs in {directory}")
        return node

    def popen(self, *argv: str | Path, env: Mapping[str, str] | None = None, **options: Any) -> subprocess.Popen[str]:
        """Start a program of this machine in the node's namespaces, in the repository and in text mode.

        ``env`` adds to the environment, and ``options`` are those of `subprocess.Popen`.
        """
        init = self._find_init()
        enter = ["nsenter", f"--target={init.name}", "--mount", "--net", "--uts", "--ipc"]
        enter += ["env", f"--chdir={options.pop('cwd', ROOT)}"]
        inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment = {**inherited, **self._build_variables(), **(env or {})}
        options = {"stdin": subprocess.DEVNULL, **options}
        # With --pid, nsenter would fork, and signals would not reach the program.
        _set_namespace_of_children(init)
        try:
            child = subprocess.Popen([*enter, *argv], env=environment, text=True, start_new_session=True, **options)
        finally:
            _set_namespace_of_children(Path("/proc/self"))
        self._children.append(child)
        return child

    def run(
        self,
        *argv: str | Path,
        input: str | None = None,
        check: bool = True,
        timeout_s: float = _TIMEOUT_S,
        env: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run a program like `popen`, and capture its output. Raises `CommandError` and `TimeoutExpired`."""
        with self.popen(*argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
            try:
                stdout, stderr = child.communicate(input, timeout_s)
            finally:
                _kill_group(child)
        if check and child.returncode != 0:
            raise CommandError(child.returncode, argv, stdout, stderr)
        return subprocess.CompletedProcess(argv, child.returncode, stdout, stderr)

    def kill_commands(self) -> None:
        """Kill and reap the programs of `popen`. The node cannot end before that."""
        while self._children:
            _kill_group(self._children.pop())

    def import_image(self, archive: Path | str) -> None:
        self.run(*_CTR, "images", "import", Path(archive).resolve())

    def tag_image(self, old: str, new: str) -> None:
        """Give an image a further name. Both names are complete, as in ``localhost/holdfast:test``."""
        self.run(*_CTR, "images", "tag", "--force", old, new)

    def stop_api_server(self) -> None:
        """Kill the API server. Pods, Services and DNS keep their last state."""
        self._signal_api_server("KILL")
        self._wait("the API server to end", lambda: not self._signal_api_server("0"))

    def start_api_server(self) -> None:
        """Start the API server unless it is running, and wait until it is ready."""
        if not self._signal_api_server("0"):
            (self.directory / "start-api-server").write_text("\n")
        self._wait("the API server", lambda: self._succeeds("kubectl", "get", "--raw", "/readyz"))

    def kill_container(self, namespace: str, pod: str) -> None:
        """Send SIGKILL to every process in the containers of a pod, without using the API server."""
        labels = {"kubernetes.pod.namespace": namespace, "kubernetes.pod.name": pod, "cri-containerd.kind": "container"}
        selector = ",".join(f'labels."io.{name}"=="{value}"' for name, value in labels.items())
        containers = set(self.run(*_CTR, "containers", "list", "--quiet", selector).stdout.split())
        running = containers.intersection(self.run(*_CTR, "tasks", "list", "--quiet").stdout.split())
        if not running:
            raise LookupError(f"pod {namespace}/{pod} has no running container")
        for container in running:
            self.run(*_CTR, "tasks", "kill", "--all", "--signal", "SIGKILL", container)

    def provide_volumes(self) -> None:
        """Add empty volumes until 60 are unclaimed in the default class, and one ReadWriteMany volume in ``shared``.

        A released volume is never used again. The capacity of 1 TiB is nominal, and is not enforced.
        """
        volumes = json.loads(self.run("kubectl", "get", "persistentvolumes", "--output=json").stdout)["items"]
        unclaimed = [volume["spec"].get("storageClassName") for volume in volumes if "claimRef" not in volume["spec"]]
        items = []
        for storage_class, count in _VOLUME_COUNTS.items():
            items.append(_describe_class(storage_class))
            for _ in range(count - unclaimed.count(storage_class)):
                path = self.directory / "volumes" / f"{storage_class}-{uuid.uuid4().hex[:8]}"
                path.mkdir(parents=True)
                items.append(_describe_volume(storage_class, path))
        manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        self.run("kubectl", "apply", "--server-side", "--validate=false", "--filename=-", input=manifest)

    def _wait_until_ready(self) -> None:
        self._wait("the control plane", (self.directory / "start-api-server").exists)
        self.provide_volumes()
        self._wait("the kubelet", lambda: self._succeeds("kubectl", "wait", "--for=condition=Ready", "node", NODE_NAME))
        self._wait("the controllers", lambda: self._succeeds("kubectl", "get", "serviceaccount", "default"))
        connect = ("timeout", "5", "bash", "-c", ": </dev/tcp/kubernetes.default.svc/443")
        self._wait("DNS and kube-proxy", lambda: self._succeeds(*connect))

    def _wait(self, subject: str, condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + _TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline_s or (self.directory / "ended").exists():
                logs = [f"{log.name}:\n{log.read_text()[-1500:]}" for log in self.directory.glob("log/*.log")]
                raise RuntimeError("\n".join([f"gave up waiting for {subject}", *logs]))
            time.sleep(1)

    def _succeeds(self, *argv: str) -> bool:
        return self.run(*argv, check=False).returncode == 0

    def _signal_api_server(self, name: str) -> bool:
        return self._succeeds("kill", f"-{name}", (self.directory / "kube-apiserver.pid").read_text().strip())

    def _find_init(self) -> Path:
        return Path("/proc", (self.directory / "pid").read_text().strip())

    def _build_variables(self) -> dict[str, str]:
        return {
            "PATH": (self.directory / "path").read_text(),
            "KUBECONFIG": str(self.directory / "kubeconfig"),
            "KUBECACHEDIR": str(self.directory / "kubectl"),
            **{f"HELM_{kind}_HOME": str(self.directory / "helm") for kind in ("CACHE", "CONFIG", "DATA")},
        }


def _set_namespace_of_children(process: Path) -> None:
    """Start this thread's further children in the PID namespace of a process, given by its directory in /proc."""
    with (process / "ns/pid").open("rb", buffering=0) as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), "could not enter the PID namespace", str(process))


def _kill_group(child: subprocess.Popen[str]) -> None:
    if child.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()


def _describe_class(name: str) -> dict[str, object]:
    annotations = {"storageclass.kubernetes.io/is-default-class": json.dumps(name == _DEFAULT_CLASS)}
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name, "annotations": annotations},
        "provisioner": "kubernetes.io/no-provisioner",
        "allowVolumeExpansion": True,
    }


def _describe_volume(storage_class: str, path: Path) -> dict[str, object]:
    on_this_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE_NAME]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": path.name},
        "spec": {
            "storageClassName": storage_class,
            "accessModes": ["ReadWriteOnce" if storage_class == _DEFAULT_CLASS else "ReadWriteMany"],
            "capacity": {"storage": "1Ti"},
            "local": {"path": str(path)},  # unlike hostPath, this type applies fsGroup
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_this_node]}]}},
        },
    }


def main() -> None:
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    if reason := find_missing_prerequisite():
        sys.exit(f"Error: {reason}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), KubernetesNode.start(Path(sys.argv[1])) as node:
        for archive in sys.argv[2:]:
            node.import_image(archive)
        print(f"The node is ready. Use it with HOLDFAST_TEST_KUBERNETES={node.directory}", flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
