"""Where environments live, which one fits, and the variables that processes in it get."""

import hashlib
import os
import sys
import time

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
MARKER = "holdfast-environment.json"  # written last: an environment without it is half-made
FORMAT = "2"  # change it when the launcher makes environments differently
RUN, DEV, BUILD = "run", "dev", "build"
LOCKS = {RUN: "requirements.lock", DEV: "requirements-dev.lock", BUILD: "requirements-build.lock"}

SERVERS = {"postgresql": "HOLDFAST_PG_BINDIR", "etcd": "HOLDFAST_ETCD"}
"""What Holdfast starts, and the variables that name another one."""
SERVER_COMMANDS = ("demo", "drill", "test", "up")  # the commands that start them
PROXY_COMMANDS = ("demo", "drill", "proxy", "up")  # the commands that start a proxy
PROGRAMS_DIR = "programs"  # beside the environments, so that a new one finds what was fetched for the last
PROGRAMS_LINK = "holdfast-programs"  # to that, in each environment: the product looks there
SERVER_PATHS_FILE = "found"  # in FETCHED: a line for each server with its name and path
RETRY_S = 3600
"""The tests run without servers too, and wait for a download that fails no more often than this."""

# Of the user's pip and uv settings, those that say where packages come from are kept; the others (a target directory,
# constraints, --user, another Python) would put our packages elsewhere.
KEPT_SETTINGS = {
    "PIP": "INDEX_URL EXTRA_INDEX_URL FIND_LINKS NO_INDEX TRUSTED_HOST CERT CLIENT_CERT PROXY TIMEOUT DEFAULT_TIMEOUT "
    "RETRIES CACHE_DIR NO_CACHE_DIR CONFIG_FILE KEYRING_PROVIDER USE_FEATURE",
    "UV": "INDEX DEFAULT_INDEX INDEX_URL EXTRA_INDEX_URL INDEX_STRATEGY FIND_LINKS NO_INDEX INSECURE_HOST NATIVE_TLS "
    "SYSTEM_CERTS HTTP_TIMEOUT HTTP_CONNECT_TIMEOUT HTTP_RETRIES OFFLINE CACHE_DIR NO_CACHE CONFIG_FILE NO_CONFIG "
    "KEYRING_PROVIDER LINK_MODE PYTHON_INSTALL_DIR PYTHON_INSTALL_MIRROR PYTHON_DOWNLOADS CONCURRENT_DOWNLOADS",
}
UNSAFE_PYTHON_VARIABLES = (
    "PYTHONPATH PYTHONHOME PYTHONSTARTUP PYTHONUSERBASE PYTHONEXECUTABLE PYTHONPLATLIBDIR PYTHONINSPECT PYTHONOPTIMIZE "
    "PYTHONWARNINGS PYTHONDONTWRITEBYTECODE __PYVENV_LAUNCHER__ VIRTUAL_ENV CONDA_PREFIX"
)
"""Without bytecode that is kept, every process of a cluster compiles the sources again: half of its start."""


class LauncherError(Exception):
    """Something that stops the start; the message names the fix."""


def print_status(message: str) -> None:
    """Print a line for the user; standard output belongs to the command."""
    sys.stderr.write(f"holdfast: {message}\n")
    sys.stderr.flush()


def home_dir() -> str:
    """The user's home, or "" where there is none."""
    path = os.environ.get("HOME") or os.path.expanduser("~")
    return path if os.path.isabs(path) and os.path.isdir(path) else ""


def candidate_dirs() -> "list[str]":
    """Directories that may hold environments, best first."""
    if os.environ.get("HOLDFAST_ENV_DIR"):
        return [os.path.abspath(os.environ["HOLDFAST_ENV_DIR"])]
    directories = [os.path.join(ROOT, ".venv-holdfast")]
    cache = os.environ.get("XDG_CACHE_HOME", "")
    if os.path.isabs(cache):
        directories.append(os.path.join(cache, "holdfast"))
    if home_dir():
        directories.append(os.path.join(home_dir(), ".cache", "holdfast"))
    private = f"holdfast-{os.getuid()}"
    return directories + [os.path.join(top, private) for top in ("/var/tmp", os.environ.get("TMPDIR") or "/tmp")]


def is_trusted(env_root: str) -> bool:
    """Whether only we, root or the clone's owner can have put something there."""
    try:
        owner = os.lstat(env_root).st_uid
    except OSError:
        return False
    return owner in (0, os.getuid(), os.stat(ROOT).st_uid) and not os.path.islink(env_root)


def create_env_root(env_root: str) -> str:
    """Make a directory for environments; returns why that is impossible, or ""."""
    try:
        os.makedirs(env_root, mode=0o755 if env_root.startswith(ROOT + os.sep) else 0o700, exist_ok=True)
        with open(os.path.join(env_root, ".lock"), "a"):
            pass
        if os.statvfs(env_root).f_flag & getattr(os, "ST_NOEXEC", 0):
            return "its file system is mounted noexec"
    except OSError as error:
        return str(error.strerror)
    return "" if is_trusted(env_root) else "it belongs to somebody else"


def environment_name(kind: str) -> str:
    """Name of an environment: another lock, Python or place of the clone means another environment."""
    digest = hashlib.sha256()
    for part in (FORMAT, ROOT, sys.version, sys.base_prefix, os.environ.get("HOLDFAST_PYTHON", "")):
        digest.update(part.encode("utf-8", "surrogateescape") + b"\0")
    lock = LOCKS[kind]
    try:
        with open(os.path.join(ROOT, lock), "rb") as stream:
            digest.update(stream.read() + b"\0")
    except OSError as error:
        raise LauncherError(f"cannot read {lock}: {error.strerror}; the clone is not complete") from error
    return f"{kind}-{digest.hexdigest()[:16]}"


def python_path(env: str) -> str:
    """The interpreter of an environment."""
    return os.path.join(env, "bin", "python")


def is_complete(env: str) -> bool:
    """Whether an environment was made to its end and its Python is still there."""
    return os.access(os.path.join(env, MARKER), os.R_OK) and os.access(python_path(env), os.X_OK)


def find_environment(kinds: "tuple[str, ...]") -> str:
    """The first complete environment of these kinds, or ""."""
    for kind in kinds:
        key = environment_name(kind)
        for env_root in candidate_dirs():
            env = os.path.join(env_root, key)
            if is_complete(env) and is_trusted(env_root):
                return env
    return ""


def missing_servers(env: str) -> "list[str]":
    """Servers that no variable names and that are not, or no longer, where they were found."""
    try:
        with open(os.path.join(os.path.dirname(env), PROGRAMS_DIR, SERVER_PATHS_FILE), encoding="utf-8") as stream:
            paths = dict(line.rstrip("\n").split("\t") for line in stream)
    except (OSError, ValueError):
        paths = {}
    named = [name for name, variable in SERVERS.items() if os.environ.get(variable)]
    return [name for name in SERVERS if name not in named and not os.path.exists(paths.get(name, ""))]


def needs_servers(env: str, argv: "list[str]") -> bool:
    """Whether to look for servers before this command: it starts them, and one is missing."""
    if argv[:1] not in [[word] for word in SERVER_COMMANDS] or not missing_servers(env):
        return False
    try:
        last_attempt = os.stat(os.path.join(os.path.dirname(env), PROGRAMS_DIR, SERVER_PATHS_FILE)).st_mtime
    except OSError:
        return True
    return argv[0] != "test" or not 0 <= time.time() - last_attempt < RETRY_S


def clean_environ() -> "dict[str, str]":
    """The user's environment without what would lead Python, pip or uv astray."""
    return {name: value for name, value in os.environ.items() if not _is_unsafe_variable(name)}


def _is_unsafe_variable(name: str) -> bool:
    prefix, _, rest = name.partition("_")
    if prefix in KEPT_SETTINGS:
        return rest not in KEPT_SETTINGS[prefix].split() and not name.startswith("UV_INDEX_")
    return name in UNSAFE_PYTHON_VARIABLES.split()
