"""Use of apt-get with private package lists, which needs no privileges and changes nothing on the machine."""

import os

from tools.launcher.installing import InstallError, capture_output, run_step

APT = ["env", "LC_ALL=C", "apt-get", "--quiet", "-o", "APT::Sandbox::User=root", "-o", "Acquire::Retries=1"]
APT += ["-o", "Acquire::http::Timeout=20", "-o", "Acquire::https::Timeout=20"]
APT += ["-o", "Dir::Cache::pkgcache=", "-o", "Dir::Cache::srcpkgcache="]  # even a query would write these
DEBIAN_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
DEBIAN_13_SETTINGS = (
    "Dir::Etc::SourceParts=/dev/null",
    # The machine's choice among releases does not apply to these lists.
    "Dir::Etc::Preferences=/dev/null",
    "Dir::Etc::PreferencesParts=/dev/null",
    "Dir::State::Status=/dev/null",
    "APT::Default-Release=",
    # Signatures are checked even if the machine's configuration waives them.
    "Acquire::AllowInsecureRepositories=false",
    "Acquire::AllowWeakRepositories=false",
    "APT::Get::AllowUnauthenticated=false",
)


def create_private_lists(directory: str) -> "list[str]":
    """Create empty package lists in a new directory, and return the options that select them."""
    os.mkdir(directory, 0o700)  # the address of a mirror can contain a password
    lists = os.path.join(directory, "lists")
    os.makedirs(os.path.join(lists, "partial"))
    configuration = os.path.join(directory, "apt.conf")
    with open(configuration, "w", encoding="utf-8") as stream:
        stream.write("#clear APT::Update;\n")  # these hooks would rewrite the machine's caches
    return ["-c", configuration, "-o", "Dir::State::Lists=" + lists, "-o", "Dir::Cache=" + directory]


def list_debian_12_mirrors() -> "list[str]":
    """Return the addresses from which the machine takes Debian 12. They can include other publishers' archives."""
    query = ["indextargets", "--no-release-info", "--format", "$(REPO_URI)", "Release: bookworm", "Component: main"]
    # Only the sources matter, and reading the machine's package lists takes seconds.
    options = ["-o", "Dir::State::Lists=/nonexistent", "-o", "APT::Default-Release="]
    addresses = capture_output([*APT, *options, *query]).split()
    return sorted(set(addresses), key=lambda address: (not address.endswith("/debian/"), address))


def download_from_debian_13(packages: "list[str]", work: str, lock_fd: int, keyring: str = DEBIAN_KEYRING) -> None:
    """Download packages into ``work`` from the first of the machine's mirrors that has them in Debian 13.

    apt checks the signature of the release against ``keyring``, and the hashes that lead from it to each package
    (apt-secure(8)). Raises InstallError, with the failure of the first mirror, if none succeeds.
    """
    failures = []
    for number, mirror in enumerate(list_debian_12_mirrors()):
        directory = os.path.join(work, f"mirror-{number}")
        options = create_private_lists(directory)
        sources = os.path.join(directory, "sources.list")
        with open(sources, "w", encoding="utf-8") as stream:
            stream.write(f"deb [signed-by={keyring} target=Packages] {mirror} trixie main\n")
        for setting in ("Dir::Etc::SourceList=" + sources, *DEBIAN_13_SETTINGS):
            options += ["-o", setting]
        try:
            run_step("reading Debian 13's package list", [*APT, *options, "--error-on=any", "update"], lock_fd, work)
            run_step("downloading " + packages[0], [*APT, *options, "download", *packages], lock_fd, work)
            return
        except InstallError as failure:
            failures.append(failure)
    if not failures:
        raise InstallError("choosing a mirror", "apt has no source for Debian 12")
    if "NO_PUBKEY" in failures[0].output:
        detail = f"no key in {keyring} has signed it: upgrade the package debian-archive-keyring, and check the mirror"
        raise InstallError(failures[0].step, detail)
    raise failures[0]
