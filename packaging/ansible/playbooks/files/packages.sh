#!/bin/sh
# Usage: packages.sh check|install DIRECTORY PACKAGE...
#
# Print the packages that are due, and with "install", install them. A PACKAGE is a line of
# list-packages.sh for a file in DIRECTORY, or the name of one of Debian's, which is not upgraded.
# It can also be locale:NAME, uid:ID for the user postgres, or uid-of:DIRECTORY for its owner's ID.
set -eu

fail() {
    echo "Error: $*" >&2
    exit 2
}

query() {
    dpkg-query --show --showformat="\${$1}\n" "$2" 2> /dev/null || true
}

is_installed() {
    query db:Status-Status "$1" | grep -qx installed
}

read_member_release() (
    member=/var/lib/holdfast-etcd/member
    [ -d "$member" ] || exit 0
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/bin
    case "$(command -v etcd)" in
    /usr/local/*) exit 0 ;; # The package does not displace the member's program.
    esac
    # The data decides, because the program may have been removed. Free pages can have earlier values.
    LC_ALL=C grep -aos 'clusterVersion[0-9]\.[0-9]*' "$member/snap/db" | sort -V | tail -n 1 | grep -o '[0-9].*' ||
        etcd --version 2> /dev/null | sed -n 's/^etcd Version: \([0-9]*\.[0-9]*\).*/\1/p'
)

# The package has the same check, but would fail when other packages and hosts have been changed.
check_etcd_release() {
    old=$(read_member_release)
    new=$(echo "$version" | cut -d . -f 1,2)
    remedy="delete $file from the package directory, or see 'holdfast manual admin/installation'"
    [ "${old:-$new}" = "$new" ] ||
        fail "cannot install etcd $new, because the member on this host uses etcd $old: $remedy"
}

check_file() {
    IFS=, read -r file package version architecture digest
    hint="build it on the release and the architecture that the hosts run"
    [ "$architecture" = all ] || [ "$architecture" = "$(dpkg --print-architecture)" ] ||
        fail "$file is for $architecture: $hint"
    present=$(query Version "$package")
    if ! is_installed "$package" || dpkg --compare-versions "$present" lt "$version"; then
        [ "$package" != holdfast-etcd ] || check_etcd_release
        echo "$file"
    elif [ "$present" != "$version" ]; then
        [ "$package" != holdfast ] ||
            fail "this host has Holdfast $present, which is newer than $file: build that version or a later one"
    elif [ "$(dpkg-query --control-show "$package" md5sums | sha256sum | cut -c 1-16)" != "$digest" ]; then
        echo "$file"
    fi
}

check_uid() {
    if present=$(id -u postgres 2> /dev/null); then
        [ "$present" = "$1" ] || fail "user postgres has the ID $present, but system.postgres_uid is $1: correct that"
    elif other=$(id -nu "$1" 2> /dev/null); then
        fail "user postgres needs the ID $1, which user $other has: give that user another ID on this host"
    else
        echo "uid:$1"
    fi
}

# install.sh finds out whether postgres can write to a directory whose owner is another user.
follow_owner() {
    owner=$(stat --format=%u "$1" 2> /dev/null) || return 0
    getent passwd postgres > /dev/null || getent passwd "$owner" > /dev/null || echo "uid:$owner"
}

has_locale() {
    [ -z "$(LC_ALL=$1 locale charmap 2>&1 > /dev/null)" ]
}

# An upgrade of the package keeps only the locales of this file.
add_locale() {
    line=$(awk -v name="$1" 'function key(text) { gsub("-", "", text); return tolower(text) }
        key($1) == key(name) { print; exit }' /usr/share/i18n/SUPPORTED)
    [ -n "$line" ] || fail "system.locales: $1 is unknown: write a name from /usr/share/i18n/SUPPORTED"
    grep -qxF "$line" /etc/locale.gen || echo "$line" >> /etc/locale.gen
    locale-gen --keep-existing
}

list_due() {
    for wanted; do
        case $wanted in
        uid:*) check_uid "${wanted#*:}" ;;
        uid-of:*) follow_owner "${wanted#*:}" ;;
        locale:*) has_locale "${wanted#*:}" || echo "$wanted" ;;
        *,*) echo "$wanted" | check_file ;;
        # The default version must not be installed beside the one that the operator chose.
        postgresql) is_installed 'postgresql-[0-9][0-9]' || echo "$wanted" ;;
        *) is_installed "$wanted" || echo "$wanted" ;;
        esac
    done
}

install_due() {
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    for name in $due; do
        case $name in
        uid:*)
            # The packages would take the next free ID.
            useradd --system --uid "${name#*:}" --user-group --home-dir /var/lib/postgresql --shell /bin/bash postgres
            continue
            ;;
        locale:*) continue ;;
        *.deb) name=$directory/$name ;;
        postgresql*)
            # Debian would create and start a server of its own on the port that the node needs.
            mkdir -p /etc/postgresql-common/createcluster.d
            echo "create_main_cluster = false" > /etc/postgresql-common/createcluster.d/holdfast.conf
            ;;
        esac
        set -- "$@" "$name"
    done
    # apt refuses to work after an interrupted installation, and reports whatever this cannot repair.
    dpkg --force-confold --configure --pending || true
    apt-get update --quiet
    apt-get install --quiet --yes --reinstall --no-remove --no-install-recommends \
        -o DPkg::Lock::Timeout=600 -o DPkg::Options::=--force-confold "$@"
    for name in $due; do
        case $name in locale:*) add_locale "${name#*:}" ;; esac
    done
}

main() {
    action=$1
    directory=$2
    shift 2
    command -v apt-get > /dev/null || fail "apt-get was not found: the playbook supports Debian 12 and 13"
    # Wait for the installation of a run that was killed.
    umask 077
    exec 9>> /run/holdfast-ansible.lock
    flock 9
    umask 022
    due=$(list_due "$@")
    echo "$due"
    [ "$action" = install ] || return 0
    [ -z "$due" ] || install_due >&2 9>&-
    rm -rf "$directory"
}

# The shell reads this script from standard input, which apt must not consume.
main "$@" < /dev/null
