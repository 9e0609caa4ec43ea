"""Benchmark of the write stall after SIGKILL of the primary's container, compared with the drill ``host-loss``.

    sudo python bench/kubernetes_failover.py [--rounds 3]

Runs the drill, and then follows the Kubernetes tutorial on a temporary node. The stall is the
longest interval between two acknowledged writes. Exits with status 1 if the ratio of the medians exceeds 1.5.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tests.support.helm.release import HelmRelease
from tests.support.kubernetes.image import build_image
from tests.support.kubernetes.node import KubernetesNode
from tests.support.regions import read_commands

MAX_RATIO = 1.5


def measure_host_loss_s(directory: Path, seed: int) -> float:
    command = [sys.executable, "-m", "holdfast.cli", "lab", "drill", "run", "host-loss", "--no-resume", "--json"]
    output = subprocess.check_output([*command, "--seed", str(seed), "--report", str(directory / f"report-{seed}")])
    return float(json.loads(output)["rto_ms"]) / 1000


def measure_container_loss_s(release: HelmRelease) -> float:
    primary = release.wait_until_ready()["primary"]
    with release.writing() as history:
        release.node.kill_container("default", primary)
        history.wait_for_commits()
    return history.stall_s


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = range(1, parser.parse_args().rounds + 1)
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as name:
        directory = Path(name)
        archive = build_image(directory)
        hosts_s = [measure_host_loss_s(directory, seed) for seed in rounds]
        with KubernetesNode.start(directory / "node") as node:
            node.import_image(archive)
            release = HelmRelease(node, "pg", directory)
            for commands in read_commands("tutorial/kubernetes.md"):
                release.shell(commands)
            containers_s = [measure_container_loss_s(release) for _ in rounds]
    ratio = statistics.median(containers_s) / statistics.median(hosts_s)
    print(json.dumps({"host_loss_s": hosts_s, "container_loss_s": containers_s, "ratio": round(ratio, 2)}))
    return int(ratio > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
