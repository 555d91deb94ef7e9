#!/bin/sh
# Unpacks User-Mode Linux, an NFS server and the XFS tools from Debian's packages into the directory $1. They are not
# installed, because that would start services. Without root or apt it does nothing, and their tests are skipped.
set -eu
[ ! -d "$1" ] || exit 0
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null 2>&1; then
    echo "unpacking User-Mode Linux needs root and apt; its tests will be skipped"
    exit 0
fi
if [ "$(uname -m)" != x86_64 ]; then
    echo "User-Mode Linux runs only on x86; its tests will be skipped"
    exit 0
fi
target=$(realpath -m "$1")
work=$target.partial
rm -rf "$work"
mkdir -p "$work/debs/partial" "$work/usr/bin" "$work/usr/sbin" "$work/usr/lib"
ln -s usr/bin usr/sbin usr/lib "$work"

set -- install -qq -y --download-only --reinstall --no-install-recommends -o "Dir::Cache::archives=$work/debs" \
    -o APT::Sandbox::User=root user-mode-linux kmod e2fsprogs xfsprogs nfs-kernel-server nfs-common rpcbind
apt-get "$@" >/dev/null 2>&1 || { apt-get update -qq && apt-get "$@"; } >/dev/null
for package in "$work"/debs/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory "$work"
done
rm -r "$work/debs"
ln -s uml/modules "$work/usr/lib/modules"
mv "$work" "$target"
