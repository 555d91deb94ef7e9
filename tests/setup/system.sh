#!/bin/sh
# Installs the Debian or Ubuntu packages that the system tests need, and lists them first. Without root or apt, it only
# lists the missing packages; the tests that need them are then skipped.
set -eu
missing=""
need() { command -v "$1" >/dev/null 2>&1 || missing="$missing $2"; }
need curl curl
need git git
need aria2c aria2
need rsync rsync
need sshfs sshfs
need ssh openssh-client
[ -x /usr/sbin/sshd ] || missing="$missing openssh-server"
need nft nftables
need tc iproute2
need npm npm
need b3sum b3sum
need openssl openssl
need shellcheck shellcheck
need busybox busybox
need bsdtar libarchive-tools
need zsh zsh
need fish fish
need systemd-analyze systemd
# For the dashboard's tests. Ubuntu has Chromium only as a snap, which apt may fail to install; any Chrome works there.
if ! command -v google-chrome >/dev/null 2>&1 && grep -qs '^ID=debian' /etc/os-release; then
    need chromium chromium
fi
# The rollout test creates containers, which needs root.
if [ "$(id -u)" = 0 ]; then
    need mmdebstrap mmdebstrap
    need ip iproute2
    need ssh openssh-client
fi
"${PYTHON:-python3}" -c 'import venv, ensurepip' 2>/dev/null || missing="$missing python3-venv"
rules=""
command -v promtool >/dev/null 2>&1 || rules=" promtool"
[ -n "$missing$rules" ] || exit 0

# Extracts only promtool, because installing the prometheus package would start a server.
fetch_promtool() {
    folder=$(mktemp -d)
    (cd "$folder" && apt-get download -qq prometheus && dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x ./usr/bin/promtool &&
        install usr/bin/promtool /usr/local/bin/) >/dev/null 2>&1 || echo "promtool could not be downloaded; its test will be skipped"
    rm -r "$folder"
}
if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1; then
    echo "installing system packages with apt:$missing$rules"
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq >/dev/null
    # shellcheck disable=SC2086
    [ -z "$missing" ] || apt-get install -y -qq --no-install-recommends $missing >/dev/null
    [ -z "$rules" ] || fetch_promtool
else
    echo "not installed, so the tests that need them will be skipped:$missing$rules"
fi
