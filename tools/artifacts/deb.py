"""The Debian package: the wheel and its locked dependencies in an environment on the distribution's Python.

dpkg unpacks the environment to `_UNPACKED_DIR`, where nothing runs. packaging/debian/postinst links its files into a
directory for this build, which a later upgrade leaves intact for the processes that still use it.
"""

from __future__ import annotations

import gzip
import hashlib
import importlib.metadata
import platform
import re
import shutil
import sys
import sysconfig
import zipfile
from collections.abc import Mapping
from pathlib import Path

from tools.artifacts.steps import CACHE_DIR, ROOT, BuildError, move_to_output, run, scratch_directory
from tools.artifacts.wheel import build_wheel
from tools.launcher.environment import EXTRAS_LOCK, LOCKS, RUN, print_status

_TEMPLATE_DIR = ROOT / "packaging/debian"
_LOCKS = (ROOT / LOCKS[RUN], ROOT / EXTRAS_LOCK)
_PYTHON = f"python{sysconfig.get_python_version()}"
_UNPACKED_DIR = "usr/lib/holdfast/unpacked"
_SITE_DIR = f"lib/{_PYTHON}/site-packages"
_COMPLETION_FILES = {
    "bash": "usr/share/bash-completion/completions/holdfast",
    "fish": "usr/share/fish/vendor_completions.d/holdfast.fish",
    "zsh": "usr/share/zsh/vendor-completions/_holdfast",
}
_NEEDRESTART_FILE = "etc/needrestart/conf.d/holdfast.conf"
_LICENSE_FILE = re.compile(r"licen[cs]e|copying|notice", re.IGNORECASE)
_WRITE_UNITS = """
from pathlib import Path
from holdfast.deploy.provision.rendering import SERVICES, render_unit
for service in SERVICES:
    Path(f"holdfast-{service}.service").write_text(render_unit(service))
"""


def build_deb(output: Path, version: str | None = None) -> Path:
    """Write the package and its wheel to the directory ``output``, and return the package's path.

    Raises `BuildError` and `LauncherError`.
    """
    _check_machine()
    wheel = build_wheel(output, version)
    dependencies = _provide_dependencies()
    print_status("building the Debian package")
    with scratch_directory() as scratch:
        root = scratch / "root"
        environment = root / _UNPACKED_DIR
        # Not hard links: those of a concurrent build would change the files while tar reads them.
        shutil.copytree(dependencies, environment, symlinks=True)
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(environment / _SITE_DIR)
        # RECORD has a hash of every file, so two builds of one version share a directory only if they are equal.
        (record,) = environment.glob(f"{_SITE_DIR}/pg_holdfast-*/RECORD")
        version = wheel.name.split("-")[1]
        values = {
            "ARCHITECTURE": run("dpkg", "--print-architecture").strip(),
            "BUILD": f"{version}-{_hash(dependencies.name, *sorted(record.read_text().splitlines()))}",
            "GLIBC": platform.libc_ver()[1],
            "PYTHON": _PYTHON,
            "VERSION": convert_version(version),
        }
        _compile_bytecode(environment, "holdfast")
        _write(environment / "bin/holdfast", _render("holdfast", values), 0o755)
        _add_system_files(root)
        _add_documentation(root)
        _add_control_files(root, values)
        package = scratch / "holdfast_{VERSION}_{ARCHITECTURE}.deb".format_map(values)
        run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z3", "--build", root, package)
        return move_to_output(package, output)


def convert_version(version: str) -> str:
    """Return the Debian form of a Python version, in which a pre-release also sorts before its release."""
    public, plus, local = version.partition("+")
    return re.sub(r"(a|b|rc)", r"~\1", public).replace(".dev", "~~dev") + plus + local


def _check_machine() -> None:
    system_python = Path("/usr/bin/python3")
    if shutil.which("dpkg-deb") is None or not system_python.exists():
        raise BuildError(f"dpkg-deb or {system_python} was not found: build on the distribution that the hosts run")
    if system_python.resolve().name != _PYTHON:
        raise BuildError(
            f"the package must be built for the distribution's {system_python.resolve().name}, not for {_PYTHON}: "
            f"set HOLDFAST_PYTHON={system_python}"
        )


def _hash(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:12]


def _provide_dependencies() -> Path:
    """Return a cached, relocatable environment with everything but Holdfast."""
    inputs = [path.read_text() for path in (*_LOCKS, Path(__file__))]
    cached = CACHE_DIR / f"dependencies-{_hash(_PYTHON, platform.machine(), *platform.libc_ver(), *inputs)}"
    if cached.exists():
        return cached
    print_status("installing the locked dependencies")
    with scratch_directory() as scratch:
        environment = scratch / "environment"
        _write(environment / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
        python = environment / "bin/python"
        python.parent.mkdir()
        python.symlink_to(f"/usr/bin/{_PYTHON}")
        options = ["--no-deps", "--require-hashes", "--only-binary=:all:", "--no-compile"]
        options += [f"--requirement={lock}" for lock in _LOCKS]
        run(sys.executable, "-m", "pip", "--python", python, "install", *options)
        for program in python.parent.iterdir():
            if program.read_bytes().startswith(b"#!"):  # unused, and it names the temporary directory
                program.unlink()
        _compile_bytecode(environment, ".")
        if not cached.exists():  # a concurrent build may have been faster
            environment.rename(cached)
    return cached


def _compile_bytecode(environment: Path, package: str) -> None:
    # The services cannot write bytecode, and an image builder may change the modification times.
    options = ("-q", "-f", "-j0", "--invalidation-mode=checked-hash", "-s", environment)
    run(environment / "bin/python", "-IB", "-m", "compileall", *options, environment / _SITE_DIR / package)


def _add_system_files(root: Path) -> None:
    """Add the command, and the units and completion scripts that the packaged code generates."""
    python = root / _UNPACKED_DIR / "bin/python"
    (root / "usr/bin").mkdir()
    (root / "usr/bin/holdfast").symlink_to("../lib/holdfast/current/bin/holdfast")
    unit_dir = root / "usr/lib/systemd/system"
    unit_dir.mkdir(parents=True)
    run(python, "-IB", "-c", _WRITE_UNITS, cwd=unit_dir)
    for shell, name in _COMPLETION_FILES.items():
        _write(root / name, run(python, "-IB", python.with_name("holdfast"), _HOLDFAST_COMPLETE=f"{shell}_source"))
    _write(root / _NEEDRESTART_FILE, _render("needrestart.conf", {}))


def _add_documentation(root: Path) -> None:
    directory = root / "usr/share/doc/holdfast"
    sections = [_render("copyright", {})]
    distributions = importlib.metadata.distributions(path=[str(root / _UNPACKED_DIR / _SITE_DIR)])
    sections += map(_describe_license, sorted(distributions, key=lambda found: found.name.lower()))
    _write(directory / "copyright", f"\n{'=' * 79}\n".join(sections))
    (directory / "changelog.gz").write_bytes(gzip.compress((ROOT / "CHANGELOG.md").read_bytes(), mtime=0))


def _describe_license(distribution: importlib.metadata.Distribution) -> str:
    metadata = distribution.metadata
    terms = [f"License: {text}" for key in ("License-Expression", "License") for text in metadata.get_all(key, [])]
    terms += [text for text in metadata.get_all("Classifier", []) if text.startswith("License")]
    for file in distribution.files or ():
        if file.parts[0].endswith(".dist-info") and _LICENSE_FILE.search(str(file)):
            terms.append(f"\n{file.read_text()}")
    if not terms:
        raise BuildError(f"{distribution.name} states no license, so it cannot be distributed in the package")
    source = f"Source: https://pypi.org/project/{distribution.name}/{distribution.version}/"
    origin = [] if distribution.name == "pg-holdfast" else [source]
    return "\n".join([f"{distribution.name} {distribution.version}", *origin, *terms, ""])


def _add_control_files(root: Path, values: Mapping[str, str]) -> None:
    sums = []
    size_bytes = 0
    for path in sorted((root / "usr").rglob("*")):
        if path.is_file() and not path.is_symlink():
            content = path.read_bytes()
            size_bytes += len(content)
            sums.append(f"{hashlib.md5(content, usedforsecurity=False).hexdigest()}  {path.relative_to(root)}\n")
    _write(root / "DEBIAN/md5sums", "".join(sums))
    _write(root / "DEBIAN/conffiles", f"/{_NEEDRESTART_FILE}\n")
    _write(root / "DEBIAN/control", _render("control", {**values, "SIZE_KB": str(size_bytes // 1024)}))
    for script in ("postinst", "prerm", "postrm"):
        _write(root / "DEBIAN" / script, _render(script, values), 0o755)


def _render(template: str, values: Mapping[str, str]) -> str:
    return re.sub(r"@([A-Z_]+)@", lambda match: values[match[1]], (_TEMPLATE_DIR / template).read_text())


def _write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
