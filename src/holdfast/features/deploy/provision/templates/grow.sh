#!/bin/sh
# Enlarge a device and its file system. holdfast-helper runs this as root, and repeats it after a failure.
# For other storage, change enlarge_device in a copy, and name that as hooks.grow_script in the cluster file.
set -eu
mount_point=$1
file_system=$2
device=$3
target_bytes=$4 # whole GiB, if the device is smaller

fail() {
    echo "$1" >&2
    exit 1
}

# Return only when the kernel sees the new size. Give an absolute size, so that a repetition adds nothing.
#   LVM:      lvextend --size "${target_bytes}b" "$device"
#   A cloud:  request $((target_bytes >> 30)) GiB from its API, and wait until `blockdev --getsize64` shows them.
enlarge_device() {
    image=$(losetup --noheadings --output BACK-FILE "$device") ||
        fail "$device is not a loop device: set hooks.grow_script"
    [ -f "$image" ] || fail "the file of $device was not found"
    # Another user could put a link to any file in the image's place.
    path=$image
    while [ "$path" != / ]; do
        [ -n "$(find "$path" -maxdepth 0 -uid 0 \( ! -perm /022 -o -type d -perm -1000 \))" ] ||
            fail "$path is writable by a user other than root: move the image"
        path=$(dirname "$path")
    done
    # A sparse image would turn a full host into I/O errors, and a failed allocation would leave the host full.
    needed_bytes=$((target_bytes - $(stat --format='%b * %B' "$image")))
    free_bytes=$(($(stat --file-system --format='%a * %S' "$image")))
    [ "$needed_bytes" -le $((free_bytes * 9 / 10)) ] || fail "the file system of $image has too little free space"
    fallocate --length "$target_bytes" "$image"
    sync "$image"
    losetup --set-capacity "$device"
}

device_bytes=$(blockdev --getsize64 "$device")
if [ "$device_bytes" -lt "$target_bytes" ]; then
    enlarge_device
fi
case $file_system in
btrfs) btrfs filesystem resize max "$mount_point" ;;
ext4) resize2fs "$device" ;;
xfs) xfs_growfs "$mount_point" ;;
*) fail "cannot grow a file system of type $file_system" ;;
esac >/dev/null # the finding quotes the last line, which must be the error
