"""Import hook that loads the compiled proxy from the launcher's cache.

The cache directory is named after a hash of the sources, so a process finds either a current build or none. Each
process decides once, because compiled modules depend on each other's C structures. Environments import this file as
``_holdfast_build_cache`` at interpreter start; it must not import other modules of the launcher.
"""

import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, SourceFileLoader

TYPE_CHECKING = False  # avoids importing typing at every interpreter start
if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
SOURCES = os.path.join(ROOT, "src")
recorder = None  # type: object


def find_build_dir(env: str) -> str:
    """Return the directory that holds, or will hold, the build of the current sources for environment ``env``."""
    import hashlib

    paths = [os.path.join(ROOT, "tools", "compile.py")]
    for top, _, names in os.walk(SOURCES):
        paths += [os.path.join(top, n[:-4] + end) for n in names if n.endswith(".pxd") for end in (".py", ".pxd")]
    digest = hashlib.sha256(os.fsencode(os.path.realpath(os.path.join(env, "bin", "python"))))
    for path in sorted(paths):
        with open(path, "rb") as stream:
            digest.update(os.fsencode(os.path.relpath(path, ROOT)) + b"\0" + stream.read() + b"\0")
    return os.path.join(os.path.dirname(env), "builds", digest.hexdigest()[:16])


class BuildFinder:
    """Meta path finder for the clone's modules that have a ``.pxd`` file."""

    def __init__(self) -> None:
        self._build_dir = None  # type: str | None

    def find_spec(self, name: str, path: "Sequence[str] | None", target: object = None) -> "ModuleSpec | None":
        if not name.startswith("holdfast.") or not path:
            return None
        stem = os.path.join(*name.split("."))
        source = os.path.join(SOURCES, stem)
        if os.path.dirname(source) not in path or not os.path.exists(source + ".pxd"):
            return None
        if self._build_dir is None:
            directory = find_build_dir(sys.prefix)
            self._build_dir = directory if os.path.isdir(directory) else ""
        from importlib.util import spec_from_file_location

        compiled = os.path.join(self._build_dir, stem + EXTENSION_SUFFIXES[0])
        # An extension module beside its source is never used: it may be stale.
        is_built = self._build_dir and os.path.exists(compiled)
        return spec_from_file_location(name, compiled if is_built else source + ".py")


def install() -> None:
    """Install the finder or, during mutation testing, the probe, which needs the modules uncompiled."""
    global recorder
    directory = os.environ.get("HOLDFAST_PROBE_DIR")
    if not directory:
        sys.meta_path.insert(0, BuildFinder())
    elif recorder is None:  # Python can process a .pth file twice
        loader = SourceFileLoader("_holdfast_probe", os.path.join(ROOT, "tools", "mutation", "probe.py"))
        probe = type(sys)(loader.name)
        probe.__file__ = loader.path
        loader.exec_module(probe)
        recorder = probe.install(directory)


def uninstall() -> None:
    """Restore the standard import rules in this process, for tests and for the fuzzer's instrumented modules."""
    sys.meta_path[:] = [finder for finder in sys.meta_path if type(finder).__name__ != BuildFinder.__name__]
