"""Downloads from Debian 13, with the real apt-get and a signed archive in a directory."""

import hashlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tools.launcher.apt import download_from_debian_13, list_debian_12_mirrors
from tools.launcher.installing import InstallError

pytestmark = pytest.mark.skipif(not all(map(shutil.which, ("apt-get", "gpg"))), reason="needs apt-get and gpg")

CONTENT = b"genuine"
PERMISSIVE_MACHINE = """
Dir::Etc "{root}/etc";
Dir::State "{root}/state";
Dir::Cache "{root}/state";
APT::Architecture "amd64";
APT::Architectures "amd64";
APT::Default-Release "bookworm";
APT::Get::AllowUnauthenticated "true";
Acquire::AllowInsecureRepositories "true";
APT::Update::Post-Invoke {{ "touch {root}/state/hook"; }};
"""


def run_gpg(home: str, *arguments: str, text: str = "") -> bytes:
    command = ["gpg", "--homedir", home, "--batch", "--passphrase=", *arguments]
    return subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout


@pytest.fixture(scope="module")
def keys() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as home:  # short enough for the socket of gpg-agent
        try:
            for name in ("debian", "other"):
                run_gpg(home, "--quick-generate-key", name, "ed25519")
            yield home
        finally:
            subprocess.run(["gpgconf", "--homedir", home, "--kill", "gpg-agent"], check=True)


@dataclass
class Mirror:
    """An archive with one package, and a machine that trusts it and any signer."""

    root: Path
    keys: str

    def publish(self, signer: str | None = "debian") -> None:
        suite = self.root / "debian/dists/trixie"
        (suite / "main/binary-amd64").mkdir(parents=True)
        (self.root / "debian/program.deb").write_bytes(CONTENT)
        index = "Package: program\nVersion: 1\nArchitecture: amd64\nFilename: program.deb\n"
        index += f"Size: {len(CONTENT)}\nSHA256: {hashlib.sha256(CONTENT).hexdigest()}\n"
        (suite / "main/binary-amd64/Packages").write_text(index)
        release = "Codename: trixie\nDate: Sat, 09 Aug 2025 00:00:00 UTC\nArchitectures: amd64\nSHA256:\n"
        release += f" {hashlib.sha256(index.encode()).hexdigest()} {len(index)} main/binary-amd64/Packages\n"
        if signer is None:
            (suite / "Release").write_text(release)
        else:
            (suite / "InRelease").write_bytes(run_gpg(self.keys, "--local-user", signer, "--clearsign", text=release))

    def download(self) -> None:
        download_from_debian_13(["program"], str(self.root / "downloads"), 0, str(self.root / "debian.gpg"))

    def read_downloads(self) -> list[bytes]:
        return [path.read_bytes() for path in self.root.glob("downloads/*.deb")]


@pytest.fixture
def mirror(tmp_path: Path, keys: str, monkeypatch: pytest.MonkeyPatch) -> Mirror:
    for name in ("etc/apt.conf.d", "state", "downloads"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "debian.gpg").write_bytes(run_gpg(keys, "--export", "debian"))
    (tmp_path / "etc/trusted.gpg").write_bytes(run_gpg(keys, "--export"))
    (tmp_path / "etc/sources.list").write_text(f"deb [trusted=yes] copy:{tmp_path}/debian bookworm main\n")
    (tmp_path / "apt.conf").write_text(PERMISSIVE_MACHINE.format(root=tmp_path))
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    return Mirror(tmp_path, keys)


def test_signed_package_is_downloaded_from_a_working_mirror_without_changing_the_machine(mirror: Mirror) -> None:
    with (mirror.root / "etc/sources.list").open("a") as sources:
        sources.write(f"deb copy:{mirror.root}/absent/debian bookworm main\n")
    mirror.publish()
    mirror.download()
    assert mirror.read_downloads() == [CONTENT]
    assert list((mirror.root / "state").iterdir()) == []


@pytest.mark.parametrize(("signer", "reason"), [(None, "is not signed"), ("other", "debian-archive-keyring")])
def test_release_without_debians_signature_is_refused(mirror: Mirror, signer: str | None, reason: str) -> None:
    mirror.publish(signer)
    with pytest.raises(InstallError) as refused:
        mirror.download()
    assert reason in refused.value.summarize()
    assert mirror.read_downloads() == []


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("dists/trixie/InRelease", "Codename", "is not signed"),
        ("dists/trixie/main/binary-amd64/Packages", "Version", "Hash Sum mismatch"),
        ("program.deb", "genuine", "Hash Sum mismatch"),
    ],
)
def test_altered_file_is_refused(mirror: Mirror, name: str, text: str, reason: str) -> None:
    mirror.publish()
    path = mirror.root / "debian" / name
    path.write_text(path.read_text().replace(text, text.upper()))
    with pytest.raises(InstallError) as refused:
        mirror.download()
    assert reason in refused.value.summarize()
    assert mirror.read_downloads() == []


def test_other_distribution_has_no_mirror(mirror: Mirror) -> None:
    (mirror.root / "etc/sources.list").write_text("deb http://mirror.invalid/ubuntu noble main\n")
    assert list_debian_12_mirrors() == []
