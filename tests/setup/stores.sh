#!/bin/sh
# Installs four S3 servers into the directory $1: Garage, SeaweedFS and rclone from conda-forge, and Ceph from Debian's
# packages. Ceph is only unpacked, because installing it would start services. The tests skip a server that is missing.
set -eu
mkdir -p "$1"
cd "$1"
conda=$(command -v micromamba || command -v mamba || command -v conda || true)

from_conda() { # Arguments: the environment, a program in it, and the packages.
    name=$1 program=$2
    shift 2
    [ ! -x "$name/bin/$program" ] || return 0
    [ -n "$conda" ] || { echo "micromamba is not installed; the tests of $* will be skipped"; return 0; }
    "$conda" create --quiet --yes --prefix "$PWD/$name" --override-channels --channel conda-forge "$@" >/dev/null
}

unpack_ceph() {
    [ ! -d ceph ] || return 0
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null 2>&1; then
        echo "unpacking Ceph needs root and apt; its tests will be skipped"
        return 0
    fi
    mkdir -p debs/partial
    set -- install -qq -y --download-only --reinstall --no-install-recommends -o "Dir::Cache::archives=$PWD/debs" \
        -o APT::Sandbox::User=root ceph-mon ceph-osd ceph-base ceph-common radosgw
    apt-get "$@" >/dev/null 2>&1 || { apt-get update -qq && apt-get "$@"; } >/dev/null
    for package in debs/*.deb; do dpkg-deb --extract "$package" ceph.partial; done
    mv ceph.partial ceph
    rm -r debs
}

unpack_ceph &
unpacking=$!
from_conda s3 weed seaweedfs=4.18 rclone=1.73
from_conda garage garage garage=2.2
wait "$unpacking"
