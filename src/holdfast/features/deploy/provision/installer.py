"""The program behind a host's ``install.sh``, which ``holdfast init`` copies into that host's directory.

It can run before Holdfast is installed, so it uses only the standard library of Python 3.9. It runs as root, while
postgres owns /etc/holdfast and /var/lib/holdfast. It therefore writes through no link in those directories, keeps its
records elsewhere, and runs as postgres any command that reads their files.
"""

from __future__ import annotations

import argparse
import errno
import fcntl
import grp
import hashlib
import json
import os
import pwd
import re
import shutil
import socket
import ssl
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

MANIFEST = "manifest.json"
TARGETS = {
    "config": "etc/holdfast",
    "vip": "etc/holdfast-vip",
    "helper": "etc/holdfast-helper",
    "systemd": "etc/systemd/system",
}
"""The place of each subdirectory. The address service and the helper are privileged, so postgres owns neither."""

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PACKAGE_BUILD = re.compile(r"/usr/lib/holdfast/versions/[^/]+/")
_READ_BY_PROXY = re.compile(r"config/(proxy\..*|etcd-proxy|ca\.crt|read-token|auth-token)")
_SHARED_SECRET = re.compile(r"config/((api|auth|read)-token|etcd-(proxy|reader|root)|replication|superuser)")
_CERTIFICATE = re.compile(r"config/(tls|proxy)\.(crt|key)")
_READ_AT_START = {
    "helper": r"systemd/holdfast-helper\..*",
    "agent": r"config/(agent\.toml|backup-.*)",
    "witness": r"config/witness\.toml",
    "proxy": r"config/proxy\.toml|systemd/holdfast-proxy\..*",
    "vip": r"vip/vip\.toml|systemd/holdfast-vip\..*",
    "etcd": r"config/(etcd\.env|ca\.crt)",
}
"""The files whose change needs a restart, in the order of the restarts. Certificates and passwords need none."""
_INERT_LINE = re.compile(rb"#|ETCD_INITIAL_CLUSTER|(endpoints|rank|peer_urls) = |$")
"""A running process learns the members of etcd by itself, and the address service reads its peers again."""


class InstallError(Exception):
    """A refusal, or the failure of a command."""


class Access(NamedTuple):
    """The ownership and the permissions of a file. An empty name stands for that of this process."""

    user: str
    group: str
    mode: int

    def resolve(self) -> tuple[int, int, int]:
        """Return the numeric form. Raises `KeyError` if the user or the group does not exist."""
        uid = pwd.getpwnam(self.user).pw_uid if self.user else os.geteuid()
        gid = grp.getgrnam(self.group).gr_gid if self.group else os.getegid()
        return uid, gid, self.mode

    def matches(self, status: os.stat_result) -> bool:
        with suppress(KeyError):
            return self.resolve() == (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
        return False

    def apply(self, descriptor: int) -> None:
        uid, gid, mode = self.resolve()
        os.fchown(descriptor, uid, gid)
        os.fchmod(descriptor, mode)


def compute_digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def find_program(name: str) -> str | None:
    return shutil.which(name, path=_PATH)


def run_program(*command: str, user: str | None = None) -> str:
    """Return the output of a command. Raises `InstallError`."""
    environment = {"PATH": _PATH, "LANG": "C.UTF-8"}
    if user is not None and (account := pwd.getpwnam(user)).pw_uid != os.geteuid():
        # runuser would depend on the host's PAM configuration, which the services do not.
        command = ("setpriv", f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--init-groups", *command)
        environment["HOME"] = account.pw_dir
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        cwd="/",
        env=environment,
        start_new_session=True,  # another user must not gain root's terminal
        check=False,
    )
    if done.returncode != 0:
        raise InstallError(f"`{' '.join(command)}` failed: {(done.stderr or done.stdout).strip()}")
    return done.stdout


def _is_known_non_member(restart_command: tuple[str, ...]) -> bool:
    """Return False also if the command fails, as that of version 0.3.0 does, which lacks the option."""
    with suppress(InstallError):
        output = run_program(*restart_command, "--if-member", "--dry-run", "--json", user="postgres")
        return not json.loads(output)["steps"]
    return False


def _read_main_pid(service: str) -> int:
    return int(run_program("systemctl", "show", "--property=MainPID", "--value", f"holdfast-{service}"))


def _read_file(path: Path) -> bytes | None:
    """Return the content, None for a missing file, and no bytes for a link or another special file."""
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            return b""
    except FileNotFoundError:
        return None
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as stream:
        return stream.read()


def _is_empty(directory: Path) -> bool:
    try:
        return set(os.listdir(directory)) <= {"lost+found"}
    except FileNotFoundError:
        return True


def _has_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def _is_mount_point(path: str) -> bool:
    """Read proc_pid_mountinfo(5), because `os.path.ismount` misses a bind mount."""
    escaped = os.fsencode(os.path.normpath(path)).replace(b" ", rb"\040")
    return any(line.split()[4] == escaped for line in Path("/proc/self/mountinfo").read_bytes().splitlines())


def _write_files(files: dict[Path, tuple[bytes, Access]]) -> None:
    """Write all files before the first is renamed, so that a full disk cannot separate a key from its certificate."""
    staged = {path: path.with_name(f".{path.name}.new") for path in files}
    for path, (content, access) in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        staged[path].unlink(missing_ok=True)
        with open(os.open(staged[path], os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
            stream.write(content)
            stream.flush()
            access.apply(stream.fileno())
            os.fsync(stream.fileno())
    for path, temporary in staged.items():
        os.replace(temporary, path)
    for directory in {parent for path in files for parent in (path.parent, path.parent.parent)}:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        os.fsync(descriptor)
        os.close(descriptor)


def _prepare_directory(path: Path, access: Access) -> None:
    """Create a directory, or change the access to it. A link is left as it is."""
    path.mkdir(0o700, parents=True, exist_ok=True)
    if os.path.islink(path):
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if path.name == "data":  # a base backup fails if it cannot read lost+found
            with suppress(FileNotFoundError):
                inner = os.open("lost+found", os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
                access.apply(inner)
                os.close(inner)
        access.apply(descriptor)
    finally:
        os.close(descriptor)


def _fails_to_bind(address: str, port: int, error_number: int) -> bool:
    for family, kind, _, _, location in socket.getaddrinfo(address.strip("[]"), port, type=socket.SOCK_STREAM):
        try:
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(location)
        except OSError as error:
            if error.errno == error_number:
                return True
    return False


def _verify_certificate(path: Path, authorities: bytes) -> None:
    """Present a certificate in a handshake in memory. Raises `ssl.SSLError` unless it is trusted and valid now."""
    holder = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    holder.load_cert_chain(path, path.with_suffix(".key"))
    verifier = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verifier.check_hostname = False
    verifier.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
    requests = ssl.MemoryBIO()
    responses = ssl.MemoryBIO()
    client = verifier.wrap_bio(responses, requests)
    server = holder.wrap_bio(requests, responses, server_side=True)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def _list_effective_lines(content: bytes | None) -> list[bytes]:
    return [line for line in (content or b"").splitlines() if not _INERT_LINE.match(line)]


def _select_fixed_values(inventory: dict[str, Any]) -> dict[str, object]:
    voters = [host for host in inventory["hosts"] if host["kind"] != "proxy"]
    return {
        "name": inventory["name"],
        "hosts": sorted((host["name"], host["address"]) for host in voters),
        "backup.repository": inventory["backup"].get("repository"),
        "initdb_options": [max(host["initdb_options"] for host in voters)],
    }


class Installer:
    """One run for the files in ``source``. `plan` changes nothing. Methods raise `InstallError` and `OSError`."""

    def __init__(self, source: Path, root: Path = Path("/")) -> None:
        self._source = source
        self._root = root
        self._volume = root / "var/lib/holdfast"
        self._records = root / "var/lib/holdfast-install"
        self._manifest: dict[str, Any] = json.loads((source / MANIFEST).read_bytes())
        self._inventory: dict[str, Any] = json.loads((source / "inventory.json").read_bytes())
        self._services: list[str] = self._manifest["services"]
        self._build = _PACKAGE_BUILD.match(os.path.realpath(find_program("holdfast") or "/"))
        self._contents: dict[str, bytes] = {}
        self._writes: list[str] = []
        self._seen: dict[str, str] = {}
        """The digest that each file had in the source of the last run."""
        self._pending: set[str] = set()
        self._pids: dict[str, int] = {}
        self._lock: int | None = None
        self._bootstraps = False
        self._claims_repository = False
        self._new_directories: list[Path] = []
        self.has_data = False
        self.changes: list[str] = []
        self.warnings: list[str] = []

    @property
    def pending_restart(self) -> list[str]:
        """The services that `restart` would restart."""
        return [service for service in _READ_AT_START if service in self._pending and service != "etcd"]

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)

    def plan(self, *, bootstrap: bool = False) -> None:
        """Determine the changes, or refuse them. No program and no user needs to exist yet."""
        if bootstrap and self._manifest["bootstrap_refusal"]:
            raise InstallError(f"{self._manifest['bootstrap_refusal']}: run this script without --bootstrap")
        self._begin()
        self._check_restore()
        self._plan_files(list(self._contents))
        self._check_data(bootstrap=bootstrap)
        self._check_correction()
        self._check_network()
        self._check_repository()
        self._plan_directories()
        self._plan_services()

    def renew(self) -> None:
        """Install only the certificates, so that an unattended run applies no other change and starts no service."""
        self._begin()
        if self._lock is None:
            raise InstallError("this host is not installed: run the playbook, or this script without --certificates")
        self._plan_files(list(filter(_CERTIFICATE.fullmatch, self._contents)))
        self._pending.clear()
        self._write_planned_files()

    def _begin(self) -> None:
        if run_program("id", "-u").strip() != "0":
            raise InstallError("permission denied: run this script as root")
        with suppress(FileNotFoundError):
            self._acquire_lock()
        self._pids = {service: _read_main_pid(service) for service in self._services}
        self._read_source()
        self._check_revision()
        self._check_virtual_address()

    def _acquire_lock(self) -> None:
        self._lock = os.open(self._records, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("Waiting for another run of install.sh.", file=sys.stderr)
            fcntl.flock(self._lock, fcntl.LOCK_EX)

    def _read_source(self) -> None:
        found = (path for name in TARGETS for path in self._source.glob(f"{name}/**/[!.]*") if os.path.isfile(path))
        for name in sorted({*self._manifest["digests"], *(str(path.relative_to(self._source)) for path in found)}):
            if name.startswith("config/") and name.count("/") > 1:
                raise InstallError(f"{self._source / name} is in a subdirectory: move it to {self._source}/config")
            unused = {"helper", "vip"}.difference(self._services)
            if any(name.startswith((f"{service}/", f"systemd/holdfast-{service}.")) for service in unused):
                continue
            # The Debian package has the units. Copies would hide those of its later versions.
            if not (self._build and name.endswith(".service")):
                self._contents[name] = (self._source / name).read_bytes()
        for name in self._contents.keys() & {"config/tls.crt", "config/proxy.crt"}:
            path = self._source / name
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path, path.with_suffix(".key"))
            except ssl.SSLError:
                raise InstallError(f"{path} does not match its key: copy both files again") from None

    def _check_revision(self) -> None:
        if (text := _read_file(self._records / MANIFEST)) is None:
            return
        installed = json.loads(text)
        if installed["revisions"][0] != self._manifest["revisions"][0]:
            raise InstallError(
                f"this host was installed as {installed['name']} from another directory: use that one. "
                "If it is lost, see `holdfast manual runbooks/directory-loss`"
            )
        if installed["revisions"][-1] not in self._manifest["revisions"]:
            raise InstallError(
                f"{self._source} is outdated, because this host has files from a later run of `holdfast init`: use "
                "the current directory. If it is lost, see `holdfast manual runbooks/directory-loss`"
            )
        if installed["address"] != self._manifest["address"] and any(self._pids.values()):
            raise InstallError(
                "the services still run on the former address: see `holdfast manual runbooks/new-address`"
            )

    def _check_virtual_address(self) -> None:
        installed = json.loads(_read_file(self._records / "inventory.json") or "{}").get("vip")
        if installed not in (None, self._inventory.get("vip")) and self._is_enabled("vip"):
            raise InstallError(
                f"this host still serves the virtual address {installed}: once no application uses it, run "
                "`systemctl disable --now holdfast-vip` on every host"
            )

    def _check_restore(self) -> None:
        """Start no service on files that the restore playbook has moved only in part."""
        restores = json.loads(_read_file(self._records / "restores.json") or "[]")
        if restores and restores[-1]["is_stopped"]:
            raise InstallError(
                "a restore is unfinished on this host: run the playbook holdfast.cluster.restore again, or undo_restore"
            )

    def _check_correction(self) -> None:
        """Refuse what ``init`` has accepted only because it has no record that the cluster exists."""
        installed = json.loads(_read_file(self._records / "inventory.json") or "{}")
        if not installed or self._inventory.get("creation") != "pending":
            return
        before = _select_fixed_values(installed)
        after = _select_fixed_values(self._inventory)
        keys = list(before) if self.has_data else []
        keys += [] if _is_empty(self._root / "var/lib/holdfast-etcd") else ["name", "hosts"]
        for key in keys:
            if before[key] and before[key] != after[key]:
                raise InstallError(
                    f"{key}: this host already has data for another value: write the former one, and see "
                    '"Correcting a mistake" in `holdfast manual admin/setup`'
                )

    def _locate(self, name: str) -> Path:
        directory, _, rest = name.partition("/")
        return self._root / TARGETS[directory] / rest

    def _select_access(self, name: str) -> Access:
        if name.startswith("helper/"):
            return Access("", "", 0o600)
        if name == "vip/hook":
            return Access("", "holdfast-vip", 0o750)
        if name.startswith("systemd/") or name in ("vip/vip.toml", "vip/ca.crt"):
            return Access("", "", 0o644)
        mode = 0o750 if self._contents.get(name, b"").startswith(b"#!") else 0o640
        if name.startswith("vip/"):  # such as the hook's credentials
            return Access("", "holdfast-vip", mode)
        if self._manifest["kind"] == "proxy":
            return Access("", "holdfast-proxy", mode)
        if "proxy" in self._services and self._is_read_by_proxy(name):
            return Access("postgres", "holdfast-proxy", mode)
        return Access("postgres", "postgres", mode & 0o700)

    def _is_read_by_proxy(self, name: str) -> bool:
        """Include the operator's own files that proxy.toml names, such as a certificate for applications."""
        setting = rf"""(?m)^[^#\n]*_file *= *["'](/etc/holdfast/)?{re.escape(Path(name).name)}["']"""
        return bool(_READ_BY_PROXY.fullmatch(name) or re.search(setting, self._contents["config/proxy.toml"].decode()))

    def _plan_files(self, names: list[str]) -> None:
        progress = json.loads(_read_file(self._records / "progress.json") or "{}")
        self._seen = progress.get("seen", {})
        self._pending = {service for service in progress.get("pending", ()) if service != "etcd"}
        if "etcd" in progress.get("pending", ()) and progress["etcd_pid"] == self._pids.get("etcd"):
            self._pending.add("etcd")
        kept = []
        for name in names:
            content = self._contents[name]
            target = self._locate(name)
            installed = _read_file(target)
            if installed == content and self._select_access(name).matches(target.lstat()):
                continue
            if installed is not None and installed != content:
                if name == "config/backup-key" and installed.strip() not in (b"", content.strip()):
                    raise InstallError(
                        f"{target} differs from the directory's key, and backups may need it: do not overwrite it, "
                        "but copy it to secrets/backup-key in the directory, and run `holdfast init`"
                    )
                if self._seen.get(name) == compute_digest(content):
                    kept.append(name)
                    continue
                self._check_replacement(name, installed)
            self._writes.append(name)
            self.changes.append(f"{'install' if installed is None else 'replace'} {target}")
            if _list_effective_lines(installed) != _list_effective_lines(content):
                self._pending.update(s for s in self._services if re.fullmatch(_READ_AT_START[s], name))
        for name in kept:
            secret = (_read_file(self._locate(name)) or b"").strip() if _SHARED_SECRET.fullmatch(name) else b""
            if secret not in (b"", self._contents[name].strip()):
                raise InstallError(
                    f"{self._locate(name)} was changed on this host, and an added host would get the former value: "
                    "copy it to secrets/ in the directory, and run `holdfast init`"
                )
            pair = {str(Path(name).with_suffix(suffix)) for suffix in (".crt", ".key")}
            if name in pair and not pair.isdisjoint(self._writes):
                raise self._describe_conflict(name)
            self.warnings.append(f"{self._locate(name)} was changed on this host, and is kept")
        self._check_trust([*kept, *self._contents.keys() - names])

    def _check_trust(self, kept: list[str]) -> None:
        """Refuse a change after which a certificate is invalid. It would take effect on all hosts at once."""
        trust = "config/ca.crt"
        authorities = _read_file(self._locate(trust)) if trust in kept else self._contents[trust]
        for name in ("config/tls.crt", "config/proxy.crt"):
            is_affected = name in self._writes or trust in self._writes
            if not (is_affected and authorities and name in self._contents) or name in kept:
                continue
            try:
                _verify_certificate(self._source / name, authorities)
            except ssl.SSLCertVerificationError as error:
                raise InstallError(
                    f"{self._source / name} would not be accepted ({error.verify_message}): check ca.crt and the "
                    "clocks of both machines. `holdfast init` issues another if you delete it from the directory"
                ) from None

    def _check_replacement(self, name: str, installed: bytes) -> None:
        """Permit only the step from an earlier version of the file to the last one that ``init`` has seen."""
        digests = self._manifest["digests"].get(name, [])
        if compute_digest(installed) not in digests:
            raise self._describe_conflict(name)
        if compute_digest(self._contents[name]) != digests[-1]:
            raise InstallError(
                f"{self._source / name} has changed since `holdfast init` last ran: run that, and copy the files again"
            )

    def _describe_conflict(self, name: str) -> InstallError:
        return InstallError(
            f"{self._locate(name)} exists and differs from {self._source / name}. It was changed on this host, or "
            "belongs to another cluster: see `holdfast manual admin/setup`"
        )

    def _check_data(self, *, bootstrap: bool) -> None:
        data_dir = self._volume / "data"
        # The configuration also identifies the cluster, because no two clusters have the same password.
        is_known = os.path.lexists(self._records / MANIFEST) or os.path.lexists(self._locate("config/etcd-proxy"))
        has_own_data = "agent" in self._services and not self._manifest["is_adopted"]
        directories = [data_dir] if has_own_data else []
        directories += [self._root / "var/lib/holdfast-etcd"] if "etcd" in self._services else []
        for directory in directories:
            if not is_known and not _is_empty(directory):
                raise InstallError(
                    f"{directory} is not empty, and is not known to belong to this cluster: move it away. If it does "
                    f"belong to it, copy {self._source}/config to /etc/holdfast first"
                )
        self.has_data = self._manifest["is_adopted"] or (has_own_data and not _is_empty(data_dir))
        if bootstrap and self.has_data:
            raise InstallError(
                f"{data_dir} is not empty, so no cluster is created: run this script without --bootstrap"
            )
        self._bootstraps = bootstrap and not os.path.lexists(self._volume / "state/bootstrap")
        if self._bootstraps:
            self.changes.append("create the cluster")

    def _check_repository(self) -> None:
        if (repository := self._manifest["repository"]) is None:
            return
        refusal = InstallError(
            f"user postgres cannot write to {repository}: mount the backup volume there, and make postgres its owner"
        )
        if not os.path.isdir(repository):
            raise refusal
        status = os.stat(repository)
        if status.st_uid != 0 and not _is_empty(Path(repository)):
            refusal = InstallError(
                f"user postgres cannot write to {repository}, which belongs to the user ID {status.st_uid}: give "
                "postgres that ID on this host. Do not change the owner, because the other hosts depend on it"
            )
        is_roots = status.st_uid == 0 and not status.st_mode & 0o022
        # Any other empty directory of root's may be waiting for its volume, and must not receive backups.
        if is_roots and _is_mount_point(repository) and _is_empty(Path(repository)):
            self._claims_repository = True
            self.changes.append(f"make postgres the owner of {repository}")
        elif _has_user("postgres"):
            try:
                run_program("test", "-w", repository, user="postgres")
            except InstallError:
                raise refusal from None
        elif is_roots:
            raise refusal

    def _plan_directories(self) -> None:
        for name in self._manifest.get("directories", ()):
            directory = self._root / name.lstrip("/")
            if os.path.realpath(directory) != str(directory):  # postgres may have made the link
                raise InstallError(f"{directory} is reached through a link: write its real path in system.directories")
            with suppress(FileNotFoundError, KeyError):
                if directory.stat().st_uid == Access("postgres", "", 0).resolve()[0]:
                    continue
            if not _is_empty(directory):
                raise InstallError(f"{directory} is not empty, and does not belong to postgres: choose another one")
            self._new_directories.append(directory)
            self.changes.append(f"give {directory} to postgres")

    def _list_wanted_services(self) -> list[str]:
        """Return the services to enable. On an adopted host, the operator starts the agent and the proxy."""
        if not self._manifest["is_adopted"]:
            return self._services
        return [s for s in self._services if s in ("etcd", "helper") or (s == "vip" and self._pids["proxy"])]

    def _is_enabled(self, service: str) -> bool:
        return os.path.lexists(self._locate(f"systemd/multi-user.target.wants/holdfast-{service}.service"))

    def _check_network(self) -> None:
        if self._manifest["needs_resolution"]:  # Debian maps a host's own name to 127.0.1.1
            name = self._manifest["address"]
            found = []
            with suppress(socket.gaierror):
                found = [str(entry[4][0]) for entry in socket.getaddrinfo(name, None)]
            if all(re.match(r"(::ffff:)?127\.|::1$", address) for address in found):
                raise InstallError(
                    f"{name} does not resolve to an address that other hosts can reach: correct /etc/hosts or DNS"
                )
        for service in self._list_wanted_services():
            # PostgreSQL can outlive its agent, and systemd can hold the sockets of an enabled proxy.
            if self._pids[service] or self._is_enabled(service) or (service == "agent" and self.has_data):
                continue
            for address, port in self._list_ports(service):
                if service == "etcd" and _fails_to_bind(address, 0, errno.EADDRNOTAVAIL):
                    raise InstallError(
                        f"this host does not have the address {address} of {self._manifest['name']}: correct the "
                        "address. Behind NAT, see listen_all in `holdfast manual admin/setup`"
                    )
                if _fails_to_bind(address, int(port), errno.EADDRINUSE):
                    raise InstallError(
                        f"port {port} on {address} is in use, but holdfast-{service} needs it: stop and disable the "
                        f"service that `ss -ltnp sport = :{port}` shows"
                    )

    def _list_ports(self, service: str) -> list[tuple[str, str]]:
        if service == "etcd":
            return re.findall(
                r"(?m)^ETCD_LISTEN_\w+=https://([^,\s]+):(\d+)", self._contents["config/etcd.env"].decode()
            )
        text = self._contents.get(f"config/{service}.toml", b"").decode()
        ports = re.findall(r"(?m)^(?:write_|read_|api_)?port *= *(\d+)", text)
        return [(address, port) for port in ports for address in self._manifest["listen_addresses"]]

    def _plan_services(self) -> None:
        for service in {"agent", "witness", "proxy", "helper"}.intersection(self._services):
            with suppress(FileNotFoundError, ProcessLookupError):
                command = (self._root / f"proc/{self._pids[service]}/cmdline").read_text(errors="replace")
                if self._build and not command.startswith(self._build[0]) and _PACKAGE_BUILD.match(command):
                    self._pending.add(service)
        if self._pids.get("etcd") and "etcd" in self._pending:
            self.warnings.append(
                "etcd still uses its earlier settings: while `holdfast status` is healthy, run "
                "`systemctl restart holdfast-etcd` on one host at a time"
            )
        if "helper" not in self._services and self._is_enabled("helper"):  # it may have an isolation to lift
            self.warnings.append(
                "holdfast-helper is no longer used: after the restart of the agent, run "
                "`systemctl disable --now holdfast-helper`"
            )
        for service in self._list_wanted_services():
            if not self._is_enabled(service):
                self.changes.append(f"enable holdfast-{service}")
            is_deferred = service == "vip" and "proxy" in self._pending and self._pids["proxy"]
            if not (self._pids[service] or is_deferred):
                self.changes.append(f"start holdfast-{service}")

    def refresh_pending(self) -> None:
        """Forget the restarts of stopped services. A stopped address service waits for the restart of the proxy."""
        self._pids = {service: _read_main_pid(service) for service in self._services}
        self._pending = {service for service in self._pending if self._pids.get(service)}
        if "proxy" in self._pending and self._pids.get("vip") == 0:
            self._pending.add("vip")

    def check_programs(self) -> None:
        """Make the checks that need the packages."""
        for program in ("holdfast", *({"etcd"} & {*self._services})):
            if find_program(program) is None:
                raise InstallError(f"{program} was not found: install it in /usr/local/bin or /usr/bin")
        for program, package in self._manifest.get("packages", {}).items():
            if find_program(program) is None:
                raise InstallError(f"{program} was not found, but the hooks need it: install {package}")
        if "etcd" in self._services:
            release = re.search(r"etcd Version: (\d+\.\d+)\.(\d+)", run_program("etcd", "--version"))
            for series, patch in re.findall(r"(\d+\.\d+)\.(\d+)", self._manifest["secure_etcd_releases"]):
                if release and release[1] == series and int(release[2]) < int(patch):
                    self.warnings.append(
                        f"etcd {series}.{release[2]} does not confine proxies and read-only users to their roles: "
                        f"install etcd {series}.{patch} or later, as in `holdfast manual admin/installation`"
                    )
        if "vip" in self._services:
            run_program("holdfast", "run", "vip", "--check", "--config", str(self._source / "vip/vip.toml"))
        if self._manifest["repository"] and not self._claims_repository and not _has_user("postgres"):
            raise InstallError("user postgres does not exist: install PostgreSQL")

    def install(self) -> None:
        """Write the files, and start the stopped services. The need for a restart is recorded before its cause."""
        if self._lock is None:
            self._records.mkdir(0o700, parents=True)  # fails if another run has begun since the checks
            self._acquire_lock()
        self._seen = {name: digest for name, digest in self._seen.items() if name not in self._writes}
        self._save_records()
        self._create_users()
        self._create_directories()
        self._write_planned_files()
        run_program("systemctl", "daemon-reload")
        # Pending restarts wait for a primary, which an agent with a mistake in its file may never create.
        is_corrected = "agent" in self._pending and self._inventory.get("creation") == "pending" and not self.has_data
        if self._bootstraps or is_corrected:
            run_program("systemctl", "stop", "holdfast-agent")
        if self._bootstraps:
            # The agent reads this request when it starts, and deletes it once the cluster exists.
            run_program("touch", str(self._volume / "state/bootstrap"), user="postgres")
        self._seen = {name: compute_digest(content) for name, content in self._contents.items()}
        self.refresh_pending()
        self._save_records()
        wanted = self._list_wanted_services()
        if disabled := [f"holdfast-{s}" for s in wanted if not self._is_enabled(s)]:
            run_program("systemctl", "enable", *disabled)
        if stopped := [f"holdfast-{s}" for s in wanted if not self._pids[s] and s not in self._pending]:
            run_program("systemctl", "start", *stopped)
        if later := [f"holdfast-{s}" for s in self._services if s not in wanted and not self._pids[s]]:
            self.warnings.append(f"after `holdfast adopt`, run `systemctl enable --now {' '.join(later)}`")

    def _write_planned_files(self) -> None:
        _write_files({self._locate(name): (self._contents[name], self._select_access(name)) for name in self._writes})

    def _save_records(self) -> None:
        progress = {"seen": self._seen, "pending": sorted(self._pending), "etcd_pid": self._pids.get("etcd")}
        records = {name: (self._source / name).read_bytes() for name in (MANIFEST, "inventory.json")}
        records["progress.json"] = json.dumps(progress).encode()
        changed = {name: text for name, text in records.items() if _read_file(self._records / name) != text}
        _write_files({self._records / name: (text, Access("", "", 0o600)) for name, text in changed.items()})

    def _create_users(self) -> None:
        no_login = ["/nonexistent", "--shell", "/usr/sbin/nologin"]
        users = {f"holdfast-{service}": no_login for service in self._services if service in ("proxy", "vip")}
        if self._manifest["kind"] != "proxy":
            users["postgres"] = [str(self._volume)]
        for user, options in users.items():
            if not _has_user(user):
                run_program("useradd", "--system", "--user-group", "--home-dir", *options, user)

    def _create_directories(self) -> None:
        private = Access("postgres", "postgres", 0o700)
        shared = self._select_access("config/ca.crt")._replace(mode=0o710)
        _prepare_directory(self._locate("config/").resolve(), shared if "proxy" in self._services else private)
        if self._manifest["kind"] != "proxy":
            _prepare_directory(self._volume.resolve(), private)
        if self._claims_repository:
            _prepare_directory(Path(self._manifest["repository"]), private)
        for directory in self._new_directories:
            owners = {parent.lstat().st_uid for parent in directory.parents if os.path.lexists(parent)}
            if owners - {0, os.geteuid()}:
                run_program("install", "-d", "-m", "700", str(directory), user="postgres")  # it could insert a link
            else:
                _prepare_directory(directory, private)
        if "agent" in self._services:
            _prepare_directory(self._volume / "state", private)
            if os.path.isdir(self._volume / "data") and _is_empty(self._volume / "data"):
                _prepare_directory(self._volume / "data", private)  # a new file system belongs to root

    def restart(self) -> None:
        """Restart the services whose files or package have changed. PostgreSQL and etcd keep running."""
        name = self._manifest["name"]
        for service in self.pending_restart:
            if service in ("agent", "witness"):
                config = str(self._locate("config/holdfast.toml"))
                command = ("holdfast", "node", "restart", name, "--agent", "--config", config)
                try:
                    run_program(*command, user="postgres")
                except InstallError:
                    if not _is_known_non_member(command):
                        raise
                    self.warnings.append(f"holdfast-{service} is not restarted until {name} is a member")
                    continue
            else:
                run_program("systemctl", "restart" if self._pids[service] else "start", f"holdfast-{service}")
            self.changes.append(f"restart holdfast-{service}")
            self._pending.remove(service)
            self._save_records()


def _print_result(installer: Installer, *, is_check: bool, as_json: bool) -> None:
    for warning in installer.warnings:
        print(f"Warning: {warning}", file=sys.stderr)
    if as_json:
        result = {name: getattr(installer, name) for name in ("changes", "warnings", "has_data", "pending_restart")}
        print(json.dumps({"changed": bool(installer.changes), **result}))
        return
    for change in installer.changes:
        print(f"would {change}" if is_check else change)
    if installer.pending_restart:
        print(f"pending restart: {', '.join(installer.pending_restart)}. Use --restart, on one host at a time.")
    elif not installer.changes:
        print("nothing to change")


def main() -> int:
    """Return the exit status: 2 for a refusal before any change, and 1 for a later failure."""
    parser = argparse.ArgumentParser("install.sh", description="Install or update this host.", allow_abbrev=False)
    parser.add_argument("--check", action="store_true", help="list the changes, but make none")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--bootstrap", action="store_true", help="also create the cluster; for the first node")
    mode.add_argument("--restart", action="store_true", help="also make pending restarts; one host at a time")
    mode.add_argument("--certificates", action="store_true", help="only install renewed certificates")
    options = parser.parse_args()
    if options.certificates and options.check:
        parser.error("--check lists all changes: omit --certificates")
    os.umask(0o022)
    status = 2
    try:
        installer = Installer(Path(__file__).resolve().parent)
        if options.certificates:
            installer.renew()
        elif options.check:
            installer.plan(bootstrap=options.bootstrap)
            installer.refresh_pending()
        else:
            installer.plan(bootstrap=options.bootstrap)
            installer.check_programs()
            status = 1
            installer.install()
            if options.restart:
                installer.restart()
    except (InstallError, OSError, ValueError) as error:
        print(f"Error: {error}", file=sys.stderr)
        return status
    _print_result(installer, is_check=options.check, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
