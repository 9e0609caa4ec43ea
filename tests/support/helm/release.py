"""A release of the chart on a real Kubernetes, and verified writes to it."""

import json
import subprocess
import sys
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from tests.support.helm.writer import CLIENTS
from tests.support.kubernetes.node import KubernetesNode
from tests.support.project_files import ROOT, read_commands

CHART = "packaging/helm/holdfast"
IMAGE = "localhost/holdfast:test"
_TIMEOUT_S = 900


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {condition}"
        time.sleep(1)


class History:
    """The outcomes that the writers have recorded so far."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_text("")

    def read(self, *steps: str) -> list[dict[str, Any]]:
        entries = map(json.loads, self.path.read_text().split("\n")[:-1])
        return [entry for entry in entries if entry["step"] in steps]

    @property
    def errors(self) -> Counter[tuple[str, str]]:
        return Counter((entry["step"], entry["error"]) for entry in self.read("connect", "begin", "insert", "commit"))

    @property
    def stall_s(self) -> float:
        times: list[float] = sorted(entry["at_s"] for entry in self.read("committed"))
        return max(later - earlier for earlier, later in pairwise(times))

    def wait_for_commits(self) -> None:
        """Wait until every client has committed a transaction that it began after this call."""
        known = len(self.read("committed"))

        def have_all_committed() -> bool:
            counts = Counter(entry["client"] for entry in self.read("committed")[known:])
            return sum(count > 1 for count in counts.values()) == CLIENTS

        wait_until(have_all_committed)


class HelmRelease:
    """A release in the namespace ``default``. ``directory`` takes the files of its clients."""

    def __init__(self, node: KubernetesNode, name: str, directory: Path) -> None:
        self.node = node
        self.name = name
        self.directory = directory
        self.acknowledged: set[str] = set()
        (directory / "packaging").symlink_to(ROOT / "packaging")

    def shell(self, script: str, stdin: str = "") -> str:
        """Run commands, which must succeed, and return their output."""
        argv = ("env", f"--chdir={self.directory}", "bash", "-euo", "pipefail", "-c", script)
        result = self.node.run(*argv, input=stdin, env={"IMAGE": IMAGE}, check=False, timeout_s=2 * _TIMEOUT_S)
        assert result.returncode == 0, f"{script}\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def follow_manual(self, heading: str) -> str:
        (commands,) = read_commands("admin/kubernetes.md", heading)
        return self.shell(f"helm get values pg --output yaml >values.yaml\n{commands}")

    def upgrade(self, values: str) -> None:
        self.shell(f"helm upgrade {self.name} {CHART} --reuse-values --timeout {_TIMEOUT_S}s --set '{values}'")

    def get(self, arguments: str) -> Any:
        return json.loads(self.shell(f"kubectl get {arguments} --output json"))

    def list_pods(self, components: str = "db,etcd,proxy") -> dict[str, Any]:
        selector = f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component in ({components})"
        return {pod["metadata"]["name"]: pod for pod in self.get(f"pods --selector '{selector}'")["items"]}

    def list_uids(self, components: str = "db,etcd,proxy") -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.list_pods(components).values()}

    def wait_until_ready(self, nodes: int = 3) -> dict[str, Any]:
        """Wait for all pods and for ``holdfast status``, and return its output."""
        status: dict[str, Any] = {}

        def is_ready() -> bool:
            pods = self.list_pods().values()
            containers = [container for pod in pods for container in pod["status"].get("containerStatuses", ())]
            if len(pods) != nodes + 5 or sum(container["ready"] for container in containers) != len(pods):
                return False
            with suppress(ValueError):
                status.update(
                    json.loads(self.shell(f"kubectl exec {self.name}-db-0 -- holdfast status --json || true"))
                )
            return bool(status.get("ready"))

        wait_until(is_ready)
        return status

    def read_uri(self, service: str = "rw") -> str:
        secret = {key: b64decode(value).decode() for key, value in self.get(f"secret {self.name}-app")["data"].items()}
        (self.directory / "ca.crt").write_text(secret["ca.crt"])
        return secret["uri"].replace("/var/run/secrets/holdfast", str(self.directory)).replace("-rw.", f"-{service}.")

    def sql(self, statement: str, service: str = "rw") -> str:
        """Run a statement as the application, and return the first column."""
        script = (
            "import os, sys, psycopg\n"
            "cursor = psycopg.connect(os.environ['URI'], autocommit=True).execute(sys.argv[1])\n"
            "print(*(row[0] for row in (cursor if cursor.description else ())))"
        )
        result = self.node.run(sys.executable, "-c", script, statement, env={"URI": self.read_uri(service)})
        return result.stdout.strip()

    def wait_for_rows(self, pod: str, rows: Counter[str]) -> None:
        command = f"kubectl exec {pod} -- psql -At app -c 'SELECT id FROM writes'"
        wait_until(lambda: Counter(self.shell(command).split()) == rows)

    @contextmanager
    def writing(self) -> Iterator[History]:
        """Write through the Service. Afterwards, every node must have all commits that were ever acknowledged."""
        self.sql("CREATE TABLE IF NOT EXISTS writes (id text, part int)")
        history = History(self.directory / "history")
        argv = (sys.executable, "-m", "tests.support.helm.writer", str(history.path))
        with self.node.popen(*argv, env={"DATABASE_URL": self.read_uri()}, stdin=subprocess.PIPE) as writer:
            history.wait_for_commits()
            yield history
            self.wait_until_ready()
            history.wait_for_commits()
        assert writer.returncode == 0
        committed = {entry["id"] for entry in history.read("committed")}
        print(f"{len(committed)} commits, longest stall {history.stall_s:.2f} s, errors {dict(history.errors)}")
        self.acknowledged |= committed
        rows = Counter(self.sql("SELECT id FROM writes").split())
        assert self.acknowledged <= rows.keys()
        assert set(rows.values()) == {2}
        assert not rows.keys() & {entry["id"] for entry in history.read("insert")}
        for pod in self.list_pods("db"):
            self.wait_for_rows(pod, rows)
