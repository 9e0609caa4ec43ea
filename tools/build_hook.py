"""Hatchling hook that adds the manual to the wheel, and the compiled proxy if there is a C compiler."""

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tools.compile import MODULES, CompileError, compile_modules, compiled_name


class CompileHook(BuildHookInterface):  # type: ignore[misc]
    """Build hook that works on a copy of the sources, so that no extension module remains in the clone."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        docs = Path(self.root, "docs")
        for page in (*docs.rglob("*.md"), *docs.rglob("expansions.json")):  # for `holdfast manual`
            build_data["force_include"][str(page)] = f"holdfast/manual/{page.relative_to(docs)}"
        try:
            root = self._provide_extensions()
        except CompileError as error:
            self.app.display_warning(f"could not compile the proxy, so it will use several times the CPU time: {error}")
            return
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        build_data["force_include"] |= {str(root / name): name for name in map(compiled_name, MODULES)}

    def _provide_extensions(self) -> Path:
        if cached := os.environ.get("HOLDFAST_EXTENSIONS_DIR"):  # set by packaging/build
            return Path(cached)
        root = Path(self._scratch.name, "src")
        shutil.copytree(Path(self.root, "src"), root, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        compile_modules(root)
        return root

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()
