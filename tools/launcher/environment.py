"""Location and selection of virtual environments, and the environment variables of their processes."""

import hashlib
import os
import sys
import time

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
MARKER = "holdfast-environment.json"  # written last, so an environment without it is incomplete
FORMAT = "3"  # increment when the layout of an environment changes
RUN = "run"
DEV = "dev"
BUILD = "build"
SHOP = "shop"
BOOTSTRAP = "bootstrap"  # downloads the interpreter of the others
LOCKS = {kind: f"requirements/{kind}.lock" for kind in (RUN, DEV, BUILD, SHOP, BOOTSTRAP)}
EXTRAS_LOCK = "requirements/extras.lock"
LAB_LOCK = "requirements/lab.lock"  # separate, because the artifacts are built from the locks of RUN and the extras
LAB_PROJECT = "lab/pyproject.toml"
PYTHON_VERSION_FILE = ".python-version"

SERVERS = {"postgresql": "HOLDFAST_PG_BINDIR", "etcd": "HOLDFAST_ETCD"}
"""Server programs, and the variables that override their location."""
SERVER_COMMANDS = ("demo", "drill", "test", "up")  # commands that start these servers
ENGINE_COMMANDS = ("backup", "drill", "restore")  # commands that need pgBackRest
SHOP_PROGRAMS = ["nginx", "valkey"]
BIN_DIR_VARIABLES = ("HOLDFAST_PG_BINDIR", "HOLDFAST_TESTED_PG_BINDIR")
PROXY_COMMANDS = ("demo", "drill", "proxy", "up")  # commands that start a proxy
PROGRAMS_DIR = "programs"  # beside the environments, so that downloads are shared among them
PROGRAMS_LINK = "holdfast-programs"  # symlink to PROGRAMS_DIR in each environment, where Holdfast looks for servers
SERVER_PATHS_FILE = "found"  # in PROGRAMS_DIR; one line per server with its name and path
RETRY_S = 3600
"""Minimum time before retrying a failed build, or a failed download for ``test``, which can run without servers."""

# Only pip and uv settings that control downloads are kept. Others (target directory, constraints, --user, interpreter)
# could install the wrong packages or install them in the wrong place.
KEPT_SETTINGS = {
    "PIP": "INDEX_URL EXTRA_INDEX_URL FIND_LINKS NO_INDEX TRUSTED_HOST CERT CLIENT_CERT PROXY TIMEOUT DEFAULT_TIMEOUT "
    "RETRIES CACHE_DIR NO_CACHE_DIR CONFIG_FILE KEYRING_PROVIDER USE_FEATURE",
    "UV": "INDEX DEFAULT_INDEX INDEX_URL EXTRA_INDEX_URL INDEX_STRATEGY FIND_LINKS NO_INDEX INSECURE_HOST NATIVE_TLS "
    "SYSTEM_CERTS HTTP_TIMEOUT HTTP_CONNECT_TIMEOUT HTTP_RETRIES OFFLINE CACHE_DIR NO_CACHE CONFIG_FILE NO_CONFIG "
    "KEYRING_PROVIDER LINK_MODE CONCURRENT_DOWNLOADS",
}
UNSAFE_PYTHON_VARIABLES = (
    "PYTHONPATH PYTHONHOME PYTHONSTARTUP PYTHONUSERBASE PYTHONEXECUTABLE PYTHONPLATLIBDIR PYTHONINSPECT PYTHONOPTIMIZE "
    "PYTHONWARNINGS PYTHONDONTWRITEBYTECODE __PYVENV_LAUNCHER__ VIRTUAL_ENV CONDA_PREFIX"
)
"""Variables that are unset. PYTHONDONTWRITEBYTECODE is among them because it doubles each process's startup time."""


class LauncherError(Exception):
    """A failure that prevents startup. The message includes a hint."""


def print_status(message: str) -> None:
    """Print a message to standard error; standard output is reserved for the command."""
    sys.stderr.write(f"holdfast: {message}\n")
    sys.stderr.flush()


def home_dir() -> str:
    """Return the user's home directory, or "" if there is none."""
    path = os.environ.get("HOME") or os.path.expanduser("~")
    return path if os.path.isabs(path) and os.path.isdir(path) else ""


def candidate_dirs() -> "list[str]":
    """Return the directories that may hold environments, in order of preference."""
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
    """Return True if the directory is not a symlink and is owned by this user, root or the clone's owner."""
    try:
        owner = os.lstat(env_root).st_uid
    except OSError:
        return False
    return owner in (0, os.getuid(), os.stat(ROOT).st_uid) and not os.path.islink(env_root)


def create_env_root(env_root: str) -> str:
    """Create a directory for environments. Return the reason why it is unusable, or "" on success."""
    # Root runs the services of a drill as other users, who must be able to read the environment.
    is_readable = os.getuid() == 0 or env_root.startswith(ROOT + os.sep)
    try:
        os.makedirs(env_root, mode=0o755 if is_readable else 0o700, exist_ok=True)
        with open(os.path.join(env_root, ".lock"), "a"):
            pass
        if os.statvfs(env_root).f_flag & getattr(os, "ST_NOEXEC", 0):
            return "its file system is mounted noexec"
    except OSError as error:
        return str(error.strerror)
    return "" if is_trusted(env_root) else "it is owned by another user"


def list_locks(kind: str) -> "list[str]":
    """Return the lock files of an environment. The optional extras are left out without glibc, for lack of wheels."""
    try:
        has_extras = kind == RUN and bool(os.confstr("CS_GNU_LIBC_VERSION"))
    except (OSError, ValueError):
        has_extras = False
    return [LOCKS[kind]] + [LAB_LOCK] * (kind == RUN) + [EXTRAS_LOCK] * has_extras


def _read_project_file(name: str) -> bytes:
    try:
        with open(os.path.join(ROOT, name), "rb") as stream:
            return stream.read()
    except OSError as error:
        raise LauncherError(f"cannot read {name}: {error.strerror}; the clone is incomplete") from error


def read_python_version() -> str:
    """Return the minor version of Python for which the locked packages have wheels, such as "3.14"."""
    return _read_project_file(PYTHON_VERSION_FILE).decode().strip()


def environment_name(kind: str) -> str:
    """Return a directory name that depends on the locks, the entry points, the interpreter and the clone's path."""
    digest = hashlib.sha256()
    for part in (FORMAT, ROOT, sys.version, sys.base_prefix, os.environ.get("HOLDFAST_PYTHON", "")):
        digest.update(part.encode("utf-8", "surrogateescape") + b"\0")
    for name in (*list_locks(kind), LAB_PROJECT, PYTHON_VERSION_FILE):
        digest.update(_read_project_file(name) + b"\0")
    return f"{kind}-{digest.hexdigest()[:16]}"


def python_path(env: str) -> str:
    return os.path.join(env, "bin", "python")


def is_complete(env: str) -> bool:
    """Return True if the environment was fully created and its interpreter still exists."""
    return os.access(os.path.join(env, MARKER), os.R_OK) and os.access(python_path(env), os.X_OK)


def strip_group(argv: "list[str]") -> "list[str]":
    """Return the arguments from the word that determines which programs are needed."""
    if argv[:1] == ["mutate"]:
        return ["test"]
    return argv[1:] if argv[:2] in (["lab", "drill"], ["run", "proxy"]) else argv


def runs_shop(argv: "list[str]") -> bool:
    """Return True if the command starts the example shop."""
    paths = [number + 1 for number, word in enumerate(argv) if word in ("--dir", "--output", "--report")]
    names = [word.partition("-")[0] for number, word in enumerate(argv) if number not in paths]
    return argv[:1] in (["demo"], ["drill"]) and (SHOP in names or "peak-hour" in argv or "cdc-kafka" in argv)


def list_kinds(argv: "list[str]") -> "tuple[str, ...]":
    """Return the kinds of environment that can run the command. The first is created if none exists."""
    if argv[:1] in (["test"], ["lint"]):
        return (DEV,)  # a superset of the others
    if argv[:2] == ["drill", "run"] and "applications" in argv:
        return (DEV,)  # the only one with all Python frameworks of that drill
    if argv[:2] == ["drill", "list"]:
        return (SHOP, DEV, RUN)  # RUN lists all drills but the shop's
    return (SHOP if runs_shop(argv) else RUN, DEV)


def find_environment(kinds: "tuple[str, ...]") -> str:
    """Return the first complete environment of one of these kinds, or ""."""
    for kind in kinds:
        key = environment_name(kind)
        for env_root in candidate_dirs():
            env = os.path.join(env_root, key)
            if is_complete(env) and is_trusted(env_root):
                return env
    return ""


def missing_servers(env: str) -> "list[str]":
    """Return the servers that have neither an overriding variable nor an existing recorded path."""
    try:
        with open(os.path.join(os.path.dirname(env), PROGRAMS_DIR, SERVER_PATHS_FILE), encoding="utf-8") as stream:
            paths = dict(line.rstrip("\n").split("\t") for line in stream)
    except (OSError, ValueError):
        paths = {}
    named = [name for name, variable in SERVERS.items() if os.environ.get(variable)]
    return [name for name in SERVERS if name not in named and not os.path.exists(paths.get(name, ""))]


def needs_servers(env: str, argv: "list[str]") -> bool:
    """Return True if the command starts servers and a missing one should be looked for now."""
    if argv[:1] not in [[word] for word in SERVER_COMMANDS] or not missing_servers(env):
        return False
    try:
        last_attempt = os.stat(os.path.join(os.path.dirname(env), PROGRAMS_DIR, SERVER_PATHS_FILE)).st_mtime
    except OSError:
        return True
    return argv[0] != "test" or not 0 <= time.time() - last_attempt < RETRY_S


def wanted_programs(argv: "list[str]") -> "list[str]":
    """Return the further programs that the command needs, or needs in a recent release."""
    if runs_shop(argv):
        return SHOP_PROGRAMS
    if argv[:1] == ["test"]:
        is_extended = any(word == "--all" or "extended" in word for word in argv)
        etcd = [] if os.environ.get(SERVERS["etcd"]) else ["etcd"]
        return [*etcd, "pgbackrest", *SHOP_PROGRAMS] + ["seaweedfs"] * is_extended
    if set(argv[:1]) & set(ENGINE_COMMANDS):
        return ["pgbackrest"] + ["seaweedfs"] * (argv[0] == "drill" and any(word.endswith("s3") for word in argv))
    # A later `backup` command may lack the variable that selected this cluster's PostgreSQL.
    return ["pgbackrest"] * (argv[:1] == ["up"] and bool(os.environ.get(SERVERS["postgresql"])))


def engine_record_path(env: str, argv: "list[str]") -> str:
    """Return the file that lists the programs found for this command and PostgreSQL, with "" for a failure."""
    parts = [*wanted_programs(argv), *(os.environ.get(v, "") for v in BIN_DIR_VARIABLES)]
    digest = hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]
    return os.path.join(os.path.dirname(env), PROGRAMS_DIR, "engines", digest)


def needs_engines(env: str, argv: "list[str]") -> bool:
    """Return True if the command needs further programs that should be looked for now."""
    if not wanted_programs(argv):
        return False
    try:
        with open(engine_record_path(env, argv), encoding="utf-8") as stream:
            is_recent = 0 <= time.time() - os.fstat(stream.fileno()).st_mtime < RETRY_S
            return not all(os.path.exists(path) if path else is_recent for path in stream.read().splitlines() or [""])
    except OSError:
        return True


def clean_environ() -> "dict[str, str]":
    """Return the process environment without variables that could misdirect Python, pip or uv."""
    return {name: value for name, value in os.environ.items() if not _is_unsafe_variable(name)}


def _is_unsafe_variable(name: str) -> bool:
    prefix, _, rest = name.partition("_")
    if prefix in KEPT_SETTINGS:
        return rest not in KEPT_SETTINGS[prefix].split() and not name.startswith("UV_INDEX_")
    return name in UNSAFE_PYTHON_VARIABLES.split()
