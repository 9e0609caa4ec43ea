"""Hatchling hook that compiles the proxy into the wheel, and falls back to pure Python without a C compiler."""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tools.compile import CompileError, compile_modules


class CompileHook(BuildHookInterface):  # type: ignore[misc]
    """Build hook that works on a copy of the sources, so that no extension module remains in the clone."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        root = Path(self._scratch.name, "src")
        shutil.copytree(Path(self.root, "src"), root, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        try:
            extensions = compile_modules(root)
        except CompileError as error:
            self.app.display_warning(f"could not compile the proxy, so it will use several times the CPU time: {error}")
            return
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        build_data["force_include"] |= {str(path): str(path.relative_to(root)) for path in extensions}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()
