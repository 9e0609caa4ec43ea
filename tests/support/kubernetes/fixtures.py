"""The fixture ``kubernetes``. A module that uses it needs a timeout that allows for building the image."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kubernetes import programs
from tests.support.kubernetes.image import build_image
from tests.support.kubernetes.node import KubernetesNode
from tools import debian_root


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesNode]:
    """Provide a new node with the image of these sources, or the node in the directory HOLDFAST_TEST_KUBERNETES."""
    if directory := os.environ.get("HOLDFAST_TEST_KUBERNETES"):
        node = KubernetesNode.attach(directory)
        node.start_api_server()  # an interrupted test may have stopped it
        node.provide_volumes()
        yield node
        node.kill_commands()
        return
    if reason := programs.find_missing_prerequisite() or debian_root.find_missing_prerequisite():
        pytest.skip(reason)
    with KubernetesNode.start(tmp_path_factory.mktemp("kubernetes") / "node") as node:
        with tempfile.TemporaryDirectory(dir=node.directory) as output:
            node.import_image(build_image(Path(output)))
        yield node
