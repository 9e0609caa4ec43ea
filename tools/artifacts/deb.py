"""The Debian package: an interpreter, the wheel and its locked dependencies.

dpkg unpacks the environment to `UNPACKED_DIR`, where nothing runs. packaging/debian/postinst links its files into a
directory for this build, which a later upgrade leaves intact for the processes that still use it.
"""

import gzip
import inspect
import platform
import re
import shutil
import sys
import sysconfig
import zipfile
from pathlib import Path

from tools.artifacts import licenses
from tools.artifacts.archive import STABLE_SUITE, Archive
from tools.artifacts.dpkg import TEMPLATE_DIR, pack, publish, render, write
from tools.artifacts.interpreter import UNPACKED_DIR, compile_bytecode, provide_interpreter
from tools.artifacts.programs import build_programs
from tools.artifacts.steps import CACHE_DIR, ROOT, BuildError, hash_texts, run, scratch_directory
from tools.artifacts.wheel import build_wheel
from tools.launcher.environment import EXTRAS_LOCK, LOCKS, RUN, print_status

_LOCKS = (ROOT / LOCKS[RUN], ROOT / EXTRAS_LOCK)
_PYTHON = f"python{sysconfig.get_python_version()}"
_SITE_DIR = f"lib/{_PYTHON}/site-packages"
_COMPLETION_FILES = {
    "bash": "usr/share/bash-completion/completions/holdfast",
    "fish": "usr/share/fish/vendor_completions.d/holdfast.fish",
    "zsh": "usr/share/zsh/vendor-completions/_holdfast",
}
_NEEDRESTART_FILE = "etc/needrestart/conf.d/holdfast.conf"
_COLLECTION_DIR = "usr/share/ansible/collections/ansible_collections/holdfast/cluster"
_WRITE_UNITS = """
from pathlib import Path
from holdfast.features.deploy.provision.rendering import SERVICES, render_unit
for service in SERVICES:
    Path(f"holdfast-{service}.service").write_text(render_unit(service))
"""


def build_deb(output: Path, version: str | None = None, etcd_suite: str | None = None) -> Path:
    """Write the packages and the wheel to the directory ``output``, and return the path of Holdfast's own package.

    Raises `BuildError` and `LauncherError`.
    """
    if shutil.which("dpkg-deb") is None:
        raise BuildError("dpkg-deb was not found: build on the distribution that the hosts run")
    interpreter, interpreter_licenses = provide_interpreter()
    dependencies = _provide_dependencies()
    with scratch_directory() as scratch:
        # The downloads come first, so that an unreachable mirror is reported before the compilation.
        stable = Archive(STABLE_SUITE, scratch)
        build_programs(output, stable, etcd_suite)
        dependency_licenses = _provide_licenses(dependencies, stable)
        wheel = build_wheel(output, version)
        print_status("building the Debian package")
        root = scratch / "root"
        environment = root / UNPACKED_DIR
        # Not hard links: those of a concurrent build would change the files while tar reads them.
        shutil.copytree(interpreter, environment, symlinks=True)
        shutil.copytree(dependencies, environment, symlinks=True, dirs_exist_ok=True)
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(environment / _SITE_DIR)
        # RECORD has a hash of every file, so two builds of one version share a directory only if they are equal.
        (record,) = environment.glob(f"{_SITE_DIR}/pg_holdfast-*/RECORD")
        version = wheel.name.split("-")[1]
        contents = [interpreter_licenses, dependencies.name, *sorted(record.read_text().splitlines())]
        values = {
            "BUILD": f"{version}-{hash_texts(*contents)}",
            "GLIBC": platform.libc_ver()[1],
            "VERSION": convert_version(version),
        }
        compile_bytecode(environment / "bin/python", environment, environment / _SITE_DIR / "holdfast")
        write(environment / "bin/holdfast", render(TEMPLATE_DIR / "holdfast", values), 0o755)
        _add_system_files(root)
        _add_operator_files(root)
        _add_documentation(root, interpreter_licenses + dependency_licenses)
        return publish(pack(root, TEMPLATE_DIR, values), output)


def convert_version(version: str) -> str:
    """Return the Debian form of a Python version, in which a pre-release also sorts before its release."""
    public, plus, local = version.partition("+")
    return re.sub(r"(a|b|rc)", r"~\1", public).replace(".dev", "~~dev") + plus + local


def _provide_dependencies() -> Path:
    """Return a cached directory with the files that the dependencies add to the interpreter."""
    inputs = [path.read_text() for path in _LOCKS]
    inputs += [inspect.getsource(_provide_dependencies), inspect.getsource(compile_bytecode)]
    cached = CACHE_DIR / f"dependencies-{hash_texts(_PYTHON, platform.machine(), *platform.libc_ver(), *inputs)}"
    if cached.exists():
        return cached
    print_status("installing the locked dependencies")
    with scratch_directory() as scratch:
        environment = scratch / "environment"
        options = ["--no-deps", "--require-hashes", "--only-binary=:all:", "--no-compile"]
        options += [f"--requirement={lock}" for lock in _LOCKS]
        run(sys.executable, "-m", "pip", "install", "--ignore-installed", f"--prefix={environment}", *options)
        for program in (environment / "bin").iterdir():
            if program.read_bytes().startswith(b"#!"):  # unused, and it names the temporary directory
                program.unlink()
        compile_bytecode(Path(sys.executable), environment, environment / _SITE_DIR)
        if not cached.exists():  # a concurrent build may have been faster
            environment.rename(cached)
    return cached


def _add_system_files(root: Path) -> None:
    """Add the command, and the units and completion scripts that the packaged code generates."""
    python = root / UNPACKED_DIR / "bin/python"
    (root / "usr/bin").mkdir()
    (root / "usr/bin/holdfast").symlink_to("../lib/holdfast/current/bin/holdfast")
    unit_dir = root / "usr/lib/systemd/system"
    unit_dir.mkdir(parents=True)
    run(python, "-IB", "-c", _WRITE_UNITS, cwd=unit_dir)
    for shell, name in _COMPLETION_FILES.items():
        write(root / name, run(python, "-IB", python.with_name("holdfast"), _HOLDFAST_COMPLETE=f"{shell}_source"))
    write(root / _NEEDRESTART_FILE, (TEMPLATE_DIR / "needrestart.conf").read_text())
    write(root / "DEBIAN/conffiles", f"/{_NEEDRESTART_FILE}\n")


def _add_operator_files(root: Path) -> None:
    """Add the Ansible collection and the cluster file's schema, readable by all whatever the clone's modes."""
    collection = ROOT / "packaging/ansible"
    for path in collection.rglob("*"):
        name = path.relative_to(collection)
        if path.is_file() and not {"__pycache__", ".ansible"}.intersection(name.parts):
            write(root / _COLLECTION_DIR / name, path.read_text())
    schema = ROOT / "docs/reference/cluster.schema.json"
    write(root / "usr/share/holdfast" / schema.name, schema.read_text())


def _add_documentation(root: Path, dependency_licenses: str) -> None:
    directory = root / "usr/share/doc/holdfast"
    own = {"Holdfast": (ROOT / "LICENSE").read_text()}
    own |= licenses.describe_assets(root / UNPACKED_DIR / _SITE_DIR / "holdfast")
    introduction = (TEMPLATE_DIR / "copyright").read_text()
    write(directory / "copyright", introduction + licenses.format_sections(own) + dependency_licenses)
    (directory / "changelog.gz").write_bytes(gzip.compress((ROOT / "CHANGELOG.md").read_bytes(), mtime=0))


def _provide_licenses(dependencies: Path, stable: Archive) -> str:
    """Return the cached license texts of an environment."""
    inputs = [path.read_text() for path in (Path(licenses.__file__), licenses.BUNDLED_FILE)]
    cached = CACHE_DIR / f"licenses-{hash_texts(dependencies.name, *inputs)}"
    if not cached.exists():
        print_status("collecting the licenses of the dependencies")
        sections = licenses.describe_environment(dependencies / _SITE_DIR, stable)
        with scratch_directory() as scratch:
            write(scratch / "licenses", licenses.format_sections(sections))
            (scratch / "licenses").rename(cached)
    return cached.read_text()
