#!/bin/sh
# Usage: list-packages.sh DIRECTORY
#
# Print FILE,PACKAGE,VERSION,ARCHITECTURE,DIGEST for each package file. The digest covers the
# contents, and so distinguishes two builds of one version.
set -eu

fail() {
    echo "Error: $*" >&2
    exit 2
}

ls "$1"/holdfast_*.deb > /dev/null 2>&1 ||
    fail "$1 has no package of Holdfast: run packaging/build deb, or set holdfast_package_directory"
cd "$1"
seen=
for file in *.deb; do
    package=$(dpkg-deb --field "$file" Package)
    version=$(dpkg-deb --field "$file" Version)
    architecture=$(dpkg-deb --field "$file" Architecture)
    digest=$(dpkg-deb --info "$file" md5sums | sha256sum | cut -c 1-16)
    case "$seen " in
    *" $package "*) fail "$1 has several files of the package $package: keep only the one to install" ;;
    esac
    seen="$seen $package"
    # The hosts must understand the files that this machine's `holdfast init` writes.
    if [ "$package" = holdfast ] && own=$(dpkg-query --show --showformat="\${Version}" holdfast 2> /dev/null); then
        [ "${own:-$version}" = "$version" ] ||
            fail "this machine has Holdfast $own, but $1 has $version: install that version here first"
    fi
    echo "$file,$package,$version,$architecture,$digest"
done
