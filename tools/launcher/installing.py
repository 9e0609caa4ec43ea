"""Creation of a virtual environment, including the choice of interpreter and installer."""

import errno
import fcntl
import glob
import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time

from tools.launcher.environment import (
    BOOTSTRAP,
    BUILD,
    LAB_PROJECT,
    LOCKS,
    MARKER,
    PROGRAMS_DIR,
    PROGRAMS_LINK,
    ROOT,
    LauncherError,
    candidate_dirs,
    clean_environ,
    create_env_root,
    environment_name,
    home_dir,
    is_complete,
    is_trusted,
    list_locks,
    print_status,
    python_path,
    read_python_version,
)

MIN_BOOTSTRAP_PYTHON = (3, 10)  # that of py-rattler
FETCHED_PYTHON = "python{}"  # in PROGRAMS_DIR
USER_PYTHON_PATTERNS = (".pyenv/versions/{}*/bin/python3", ".local/share/uv/python/cpython-{}*/bin/python3")
SOURCE_DIRS = ("src", "lab/src", "client/src", "examples/shop")
GET_UV = "uv (https://docs.astral.sh/uv/)"
HINTS = {  # by pattern in the installer's output
    r"no space left|quota exceeded": "free disk space, or set HOLDFAST_ENV_DIR to a directory on another disk",
    r"certificate.verify.failed|peer certificate|unknownissuer": "specify your CA certificates: PIP_CERT for pip, "
    "SSL_CERT_FILE for uv",
    r"Retrying \(|timed out|resolution|dns error|sending request|proxyerror|connection (reset|refused)": "check the "
    "network. Behind a proxy set HTTPS_PROXY; with a mirror set PIP_INDEX_URL or UV_DEFAULT_INDEX",
}
DEFAULT_HINT = "see the output above, or try HOLDFAST_INSTALLER=uv, venv or pip, or another HOLDFAST_PYTHON"


class InstallError(Exception):
    """Failure of an installation step, with the step's output."""

    def __init__(self, step: str, output: str) -> None:
        super().__init__(step)
        self.step = step
        self.output = output

    def summarize(self) -> str:
        """Return the step with apt's first error, or else with the last line of the output."""
        lines = self.output.strip().splitlines() or [""]
        reason = next((line for line in lines if line.startswith("E: ")), lines[-1])
        return f"{self.step}: {reason[:300]}"


def which(name: str, mode: int = os.F_OK | os.X_OK) -> str:
    """Return the path of a program on PATH or in the user's private bin directories, or ""."""
    user_paths = [os.path.join(home_dir(), d) for d in (".local/bin", ".cargo/bin")] if home_dir() else []
    path = shutil.which(name, mode, os.pathsep.join([os.environ.get("PATH", os.defpath), *user_paths]))
    return os.path.abspath(path) if path else ""


def capture_output(command: "list[str]", errors: bool = False) -> str:
    """Return a command's standard output, or "" if it fails. With ``errors``, return all output regardless."""
    stderr = subprocess.STDOUT if errors else subprocess.DEVNULL
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, env=clean_environ(), timeout=60
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error) if errors else ""
    return result.stdout.decode("utf-8", "replace").strip() if result.returncode == 0 or errors else ""


def probe_python(python: str) -> "tuple[str, str]":
    """Return the real path and the version of an interpreter, or two empty strings unless it is the required one."""
    code = "import os, sys; print(sys.implementation.name, sys.version.split()[0], os.path.realpath(sys.executable))"
    name, _, rest = capture_output([python, "-I", "-c", code]).partition(" ")
    version, _, path = rest.partition(" ")
    if name == "cpython" and version.startswith(read_python_version() + "."):
        return path, version
    return "", ""


def python_candidates() -> "list[str]":
    """Return the interpreters to try, in order of preference."""
    version = read_python_version()
    patterns = ["/usr/local/bin/python{}"]
    patterns += [os.path.join(top, "versions/{}*/bin/python3") for top in (os.environ.get("PYENV_ROOT"),) if top]
    patterns += [os.path.join(home_dir(), user_paths) for user_paths in USER_PYTHON_PATTERNS if home_dir()]
    candidates = [sys.executable, which("python" + version)]
    candidates += [path for pattern in patterns for path in glob.glob(pattern.format(version))]
    candidates += [python_path(fetched_python_dir(env_root)) for env_root in candidate_dirs() if has_python(env_root)]
    return [path for path in candidates if path]


def fetched_python_dir(env_root: str) -> str:
    return os.path.join(env_root, PROGRAMS_DIR, FETCHED_PYTHON.format(read_python_version()))


def has_python(env_root: str) -> bool:
    return is_trusted(env_root) and is_complete(fetched_python_dir(env_root))


def find_python() -> "tuple[str, str]":
    """Return the path and version of an interpreter of the required version, or two empty strings."""
    requested = os.environ.get("HOLDFAST_PYTHON", "")
    if requested:
        path, version = probe_python(which(requested) or requested)
        if not path:
            required = read_python_version()
            raise LauncherError(f"HOLDFAST_PYTHON={requested} is not CPython {required}: correct or unset it")
        return path, version
    for candidate in python_candidates():
        path, version = probe_python(candidate)
        if path:
            return path, version
    return "", ""


def provide_python() -> "tuple[str, str]":
    """Return the result of `find_python`, after downloading the interpreter if necessary. Raises LauncherError."""
    path, version = find_python()
    if path:
        return path, version
    required = read_python_version()
    hint = f"install Python {required}, and set HOLDFAST_PYTHON if it is not on PATH"
    if sys.version_info < MIN_BOOTSTRAP_PYTHON:
        raise LauncherError(f"requires CPython {required}, which {sys.executable} cannot download. To fix it, {hint}")
    bootstrap = create_environment(BOOTSTRAP, sys.executable, sys.version.split()[0])
    env_root = os.path.dirname(bootstrap)
    lock_fd = acquire_lock(env_root)
    try:
        if not has_python(env_root):  # a concurrent launcher may have fetched it
            print_status(f"fetching Python {required} from conda-forge")
            fetch_python(bootstrap, fetched_python_dir(env_root), lock_fd)
    except InstallError as failure:
        raise LauncherError(f"{failure.summarize()}\nTo fix it, set CONDA_CHANNEL_ALIAS, or {hint}") from failure
    finally:
        os.close(lock_fd)
    return find_python()


def fetch_python(bootstrap: str, target: str, lock_fd: int) -> None:
    """Install conda-forge's interpreter in the directory ``target``. Raises InstallError on failure."""
    cache = target + ".packages"
    program = os.path.join(ROOT, "tools/conda_python.py")
    shutil.rmtree(target, ignore_errors=True)
    try:
        command = [python_path(bootstrap), "-I", program, read_python_version(), target, cache]
        run_step("downloading Python", command, lock_fd)
        run_step("checking the downloaded Python", [python_path(target), "-I", "-c", "import ssl"], lock_fd)
    finally:
        shutil.rmtree(cache, ignore_errors=True)
    write_marker(target, {"source": "conda-forge"})


def find_external_pip(python: str) -> "list[str]":
    """Return the command for a pip outside the environment, or []. "{env}" stands for the environment's Python."""
    for command in ([python, "-m", "pip"], [which("pip3")], [which("pip")]):
        words = capture_output([*command, "--version"]).split() if command[0] else []
        # pip --python requires 22.3.
        if len(words) > 1 and words[0] == "pip" and tuple(int(n) for n in words[1].split(".")[:2]) >= (22, 3):
            return [*command, "--python", "{env}"]
    fetched = [os.path.join(env_root, PROGRAMS_DIR, "pip") for env_root in candidate_dirs() if is_trusted(env_root)]
    for top in ("", *fetched):
        for wheel in sorted(glob.glob(glob.escape(top) + "/usr/share/python-wheels/pip-*.whl"), reverse=True):
            return ["{env}", wheel + "/pip"]
    zipapp = which("pip.pyz", os.R_OK)
    return ["{env}", zipapp] if zipapp else []


def find_installers(python: str) -> "list[tuple[str, list[str]]]":
    """Return the available installers in order of preference, each as (name, command of uv or an external pip)."""
    forced = os.environ.get("HOLDFAST_INSTALLER", "")
    if forced not in ("", "uv", "venv", "pip"):
        raise LauncherError(f"HOLDFAST_INSTALLER={forced}: set it to uv, venv or pip, or unset it")
    candidates: list[tuple[str, list[str]]] = []
    uv = which("uv")
    if uv and forced in ("", "uv"):
        candidates.append(("uv", [uv]))
    has_pip_inside = capture_output([python, "-I", "-c", "import venv, ensurepip; print(ensurepip.version())"])
    if has_pip_inside and forced in ("", "venv"):
        candidates.append(("venv", []))
    if (not has_pip_inside and forced != "uv") or forced == "pip":
        pip = find_external_pip(python) if capture_output([python, "-I", "-c", "import venv; print(1)"]) else []
        if pip:
            candidates.append(("pip", pip))
    return candidates


def run_step(step: str, command: "list[str]", lock_fd: int, cwd: str = ROOT) -> str:
    """Run a command with periodic progress messages, and return its output. Raises InstallError on failure."""
    # The child inherits the lock, so that it stays held until the installer exits even if the launcher is killed.
    child = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=install_environ(),
        cwd=cwd,
        pass_fds=(lock_fd,),
        start_new_session=True,  # pip starts a second pip; a process group lets one signal end both
    )
    assert child.stdout is not None
    output = b""
    started = time.monotonic()
    reported_at = time.monotonic()
    try:
        while True:
            if select.select([child.stdout], [], [], 1.0)[0]:
                chunk = os.read(child.stdout.fileno(), 65536)
                if not chunk:
                    break
                output += chunk
            if time.monotonic() - reported_at > 5.0:
                reported_at = time.monotonic()
                lines = output.decode("utf-8", "replace").strip().splitlines() or [""]
                print_status(f"  {step} ({reported_at - started:.0f} s) {lines[-1].strip()[:90]}")
        if child.wait() != 0:
            raise InstallError(step, output.decode("utf-8", "replace"))
        return output.decode("utf-8", "replace")
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGTERM)
            child.wait()
        child.stdout.close()


def has_user_cache() -> bool:
    """Return True if the user's cache directory is writable, creating it if necessary."""
    cache = os.environ.get("XDG_CACHE_HOME", "") or (os.path.join(home_dir(), ".cache") if home_dir() else "")
    try:
        os.makedirs(cache, mode=0o700, exist_ok=True)
    except OSError:
        return False
    return os.access(cache, os.W_OK)


def install_environ() -> "dict[str, str]":
    """Return the variables for running an installer non-interactively and with a writable cache."""
    environ = clean_environ()
    environ.update(PIP_NO_INPUT="1", PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_USER="0", PIP_REQUIRE_VIRTUALENV="0")
    environ.update(PYTHONNOUSERSITE="1", NO_COLOR="1", UV_NO_PROGRESS="1", PIP_PROGRESS_BAR="off")
    if not has_user_cache():
        scratch = next(
            (env_root for env_root in candidate_dirs() if is_trusted(env_root) and os.access(env_root, os.W_OK)), ""
        )
        for name in ("UV_CACHE_DIR", "PIP_CACHE_DIR"):
            environ.setdefault(name, os.path.join(scratch, name.lower()))
    return environ


def install_commands(
    env: str, kind: str, python: str, installer: "tuple[str, list[str]]"
) -> "list[tuple[str, list[str]]]":
    """Return an installer's steps as (description, command)."""
    name, command = installer
    locks = [os.path.join(ROOT, lock) for lock in list_locks(kind)]
    env_python = python_path(env)
    if name == "uv":
        base = ["--python", python, "--no-python-downloads"]
        into = ["--python", env_python, "--require-hashes", "--compile-bytecode"]
        return [
            ("creating a virtual environment", [*command, "venv", "--no-project", *base, env]),
            ("installing packages", [*command, "pip", "sync", *into, *locks]),
        ]
    pip = [env_python, "-m", "pip"] if name == "venv" else [word.replace("{env}", env_python) for word in command]
    # Without --ignore-installed, an external pip would count the packages of its own environment as installed.
    pip += ["install", "--no-deps", "--ignore-installed", "--require-hashes", "--no-warn-script-location"]
    return [
        ("creating a virtual environment", [python, "-m", "venv"] + ["--without-pip"] * (name == "pip") + [env]),
        ("installing packages", [*pip, *("--requirement=" + lock for lock in locks)]),
    ]


def populate_environment(env: str, kind: str, python: str, installer: "tuple[str, list[str]]", lock_fd: int) -> None:
    """Create an environment from scratch with one installer. Raises InstallError on failure."""
    shutil.rmtree(env, ignore_errors=True)
    for step, command in install_commands(env, kind, python, installer):
        run_step(step, command, lock_fd)
    if kind != BOOTSTRAP:
        add_project(env, kind, lock_fd)
    write_marker(env, {"python": python, "installer": installer[0], "lock": LOCKS[kind]})


def add_project(env: str, kind: str, lock_fd: int) -> None:
    """Check an environment's packages, and add those of the clone. Raises InstallError on failure."""
    packages = "Cython" if kind == BUILD else "aiohttp, click, psycopg, pydantic"
    code = f"import {packages}, sysconfig; print(sysconfig.get_path('purelib'))"
    site = capture_output([python_path(env), "-c", code])
    if not site:
        raise InstallError("checking the packages", capture_output([python_path(env), "-c", code], errors=True))
    link_sources(env, site)
    register = [python_path(env), "-I", os.path.join(ROOT, "tools/register_project.py"), LAB_PROJECT, site]
    run_step("registering the lab's commands", register, lock_fd)


def write_marker(env: str, metadata: "dict[str, str]") -> None:
    with open(os.path.join(env, MARKER + ".new"), "w", encoding="utf-8") as stream:
        json.dump(metadata, stream)
        stream.flush()
        os.fsync(stream.fileno())
    os.rename(os.path.join(env, MARKER + ".new"), os.path.join(env, MARKER))


def link_sources(env: str, site: str) -> None:
    """Make the clone's packages, its compiled modules and the downloaded programs available in an environment."""
    with open(os.path.join(site, "holdfast.pth"), "w", encoding="utf-8") as stream:
        stream.writelines(os.path.join(ROOT, sources) + "\n" for sources in SOURCE_DIRS)
        stream.write("import _holdfast_build_cache; _holdfast_build_cache.install()\n")
    os.symlink(os.path.join(ROOT, "tools/launcher/build_cache.py"), os.path.join(site, "_holdfast_build_cache.py"))
    os.symlink(os.path.join(os.pardir, PROGRAMS_DIR), os.path.join(env, PROGRAMS_LINK))


def acquire_lock(env_root: str) -> int:
    """Lock ``env_root`` against concurrent launchers, and return the descriptor that holds the lock."""
    fd = os.open(os.path.join(env_root, ".lock"), os.O_RDWR | os.O_CREAT, 0o644)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
            print_status("waiting for another ./holdfast that is creating the environment")
            fcntl.flock(fd, fcntl.LOCK_EX)
        elif error.errno not in (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS):  # a file system without locks
            raise
    return fd


def choose_env_root() -> str:
    """Return the first usable directory for environments. Raises LauncherError if there is none."""
    refused = []
    for env_root in candidate_dirs():
        reason = create_env_root(env_root)
        if not reason:
            return env_root
        refused.append(f"{env_root} ({reason})")
    hint = "set HOLDFAST_ENV_DIR to a directory that you can write to"
    raise LauncherError("no usable directory for the environment: {}; {}".format(", ".join(refused), hint))


def make_environment(kind: str) -> str:
    """Create the environment unless it exists, and return its directory. Raises LauncherError on failure."""
    python, version = provide_python()
    return create_environment(kind, python, version)


def create_environment(kind: str, python: str, version: str) -> str:
    """Do the work of `make_environment` with the given interpreter."""
    installers = find_installers(python)
    if not installers:
        hint = f"install Python's venv with pip (Debian, Ubuntu: apt install python3-venv), or {GET_UV}"
        raise LauncherError(f"no package installer found for Python {version} ({python}). To fix it, {hint}")
    env_root = choose_env_root()
    env = os.path.join(env_root, environment_name(kind))
    lock_fd = acquire_lock(env_root)
    try:
        if not is_complete(env):
            print_status(f"creating the environment in {env}")
            try_installers(installers, env, kind, python, f"{version} ({python})", lock_fd)
    finally:
        if not is_complete(env):
            shutil.rmtree(env, ignore_errors=True)
        os.close(lock_fd)
    return env


def try_installers(
    installers: "list[tuple[str, list[str]]]", env: str, kind: str, python: str, python_label: str, lock_fd: int
) -> None:
    """Try each installer until one succeeds. Raises LauncherError if all fail."""
    names = {"uv": "uv", "venv": "venv and pip", "pip": "venv and an external pip"}
    for number, installer in enumerate(installers, 1):
        print_status(f"  using Python {python_label} and {names[installer[0]]}")
        try:
            populate_environment(env, kind, python, installer, lock_fd)
            return
        except InstallError as failure:
            if number == len(installers):
                raise LauncherError(format_failure(failure)) from failure
            print_status(f"  {failure.step} failed: {' '.join(failure.output.split())[-300:]}")


def find_hint(output: str) -> str:
    return next((hint for pattern, hint in HINTS.items() if re.search(pattern, output, re.IGNORECASE)), DEFAULT_HINT)


def format_failure(failure: InstallError) -> str:
    """Return a message with the failed step, the end of its output and a hint."""
    retry = re.compile(r"WARNING: Retrying .*")  # pip repeats this long warning five times
    lines = [line[:200] for line in retry.sub("", failure.output).splitlines() if line.strip()][-12:]
    details = retry.findall(failure.output)[-1:] + lines
    return "{} failed:\n    {}\nTo fix it, {}".format(failure.step, "\n    ".join(details), find_hint(failure.output))
