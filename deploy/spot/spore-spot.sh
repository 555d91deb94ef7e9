#!/bin/sh
# Joins an ephemeral machine to a cluster and supervises its agent without a service manager. Use it in
# cloud-init and user-data (AWS, GCP, Azure, Lambda), on-start commands (Vast.ai, RunPod), containers (as PID 1).
#
#   spore-spot.sh exec ARGS install, then become `spore ARGS`, as in `exec run --name run7 --dir out -- python train.py`
#   spore-spot.sh start     install, join and supervise in the background; does nothing if already running
#   spore-spot.sh run       the same in the foreground; suitable as PID 1
#   spore-spot.sh ready     exit 0 once the node has joined and its agent responds, so that training can begin
#   spore-spot.sh safe      exit 0 only if terminating this machine loses nothing; takes the options of `spore safe`
#   spore-spot.sh stop      run the final flush and stop
#   spore-spot.sh status    exit 0 while it runs, 3 otherwise
#   spore-spot.sh install   only install, for building images
#
# Environment variables. The first run needs SPORE_TOKEN and, to install, SPORE_BUNDLE, SPORE_PACKAGE or SPORE_INDEX:
#
#   SPORE_TOKEN      from `spore token --guest --write GLOB --uses N` on an issuer, or `--ephemeral` on a trusted machine
#   SPORE_DIR        the node's data directory, on a local disk (/var/lib/spore for root, else ~/.spore)
#   SPORE_NODE       the node's name (from VAST_CONTAINERLABEL, RUNPOD_POD_ID, else the host's name)
#   SPORE_PORT       the port the agent binds (7946)
#   SPORE_ADVERTISE  host:port where others dial it (from Vast.ai's and RunPod's port mappings, and from the metadata
#                    service when SPORE_PUBLIC=1; without one the node dials out only, which is enough)
#   SPORE_PREFIX     the installation directory (/opt/spore for root, else ~/.local/share/spore)
#   SPORE_BUNDLE     a bundle from `make bundle`, as a file or an http(s) URL; installs without an index
#   SPORE_PACKAGE    what pip installs if there is no bundle, such as git+https://HOST/REPOSITORY@COMMIT
#   SPORE_INDEX      your own index, with spore-agent and its dependencies. No other index is used, because anyone who
#                    registered that name there could steal the token
#   SPORE_PYTHON     the Python to use (3.11 or later)
#
# All other SPORE_ variables are passed to the agent unchanged: SPORE_FLUSH_SECONDS, SPORE_PROVIDER, …

set -eu

say() { printf 'spore-spot: %s\n' "$*" >&2; }
fail() { say "$*"; exit 2; }

if [ "$(id -u)" = 0 ]; then
    : "${SPORE_DIR:=/var/lib/spore}" "${SPORE_PREFIX:=/opt/spore}"
else
    : "${SPORE_DIR:=$HOME/.spore}" "${SPORE_PREFIX:=$HOME/.local/share/spore}"
fi
# A host that is listed in the hosts file uses the port from that file, unless SPORE_PORT is set.
[ -z "${SPORE_PORT:-}" ] || : "${SPORE_LISTEN:=0.0.0.0:$SPORE_PORT}"
: "${SPORE_PORT:=7946}" "${SPORE_INDEX:=}"
SPORE="$SPORE_PREFIX/current/bin/spore"
PID_FILE="$SPORE_DIR/spot.pid"
LOG_FILE="$SPORE_DIR/spot.log"
LOG_BYTES_MAX=16777216 # a larger log is rotated at the next start
JOIN_TRIES=8           # with backoff: about two minutes, enough for an issuer to restart
RESTART_SECONDS_MAX=30 # upper bound of the backoff between agent restarts
STOP_SECONDS_MAX=180   # the longest grace period, plus time to exit

# --- interpreter, node name and address ---

# Prints the first Python 3.11 or later among SPORE_PYTHON, the arguments, and the usual names from newest to oldest.
find_python() {
    for name in ${SPORE_PYTHON:-} "$@" python3.14 python3.13 python3.12 python3.11 python3; do
        if command -v "$name" >/dev/null 2>&1 &&
            "$name" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
            printf '%s\n' "$name"
            return 0
        fi
    done
    return 1
}

# The Pythons for which an unpacked bundle has compiled packages.
pythons_of() {
    printf '%s\n' "$1"/wheels/* | sed -n 's/.*-cp3\([0-9]*\)-cp3[0-9]*-[^/]*$/python3.\1/p'
}

# Prints the node name: at most 63 of a-z, 0-9, '.', '_' and '-', beginning and ending with a letter or digit.
node_name() {
    if [ -n "${SPORE_NODE:-}" ]; then
        printf '%s\n' "$SPORE_NODE"
        return
    fi
    if [ -n "${RUNPOD_POD_ID:-}" ]; then
        given="runpod-$RUNPOD_POD_ID"
    elif [ -n "${VAST_CONTAINERLABEL:-}" ]; then
        given="vast-${VAST_CONTAINERLABEL#C.}"
    else
        given=$(hostname 2>/dev/null || cat /proc/sys/kernel/hostname)
    fi
    printf '%s' "$given" | tr '[:upper:]' '[:lower:]' | LC_ALL=C tr -c 'a-z0-9._-' '-' | cut -c1-63 | sed 's/^[^a-z0-9]*//; s/[^a-z0-9]*$//'
}

# Prints the address to advertise: SPORE_ADVERTISE, a Vast.ai or RunPod port mapping, or the public address.
advertised() {
    if [ -n "${SPORE_ADVERTISE:-}" ]; then
        printf '%s\n' "$SPORE_ADVERTISE"
        return
    fi
    eval "mapped=\${VAST_TCP_PORT_$SPORE_PORT:-}"
    # shellcheck disable=SC2154 # assigned by eval
    if [ -n "$mapped" ] && [ -n "${PUBLIC_IPADDR:-}" ]; then
        printf '%s:%s\n' "$PUBLIC_IPADDR" "$mapped"
        return
    fi
    eval "mapped=\${RUNPOD_TCP_PORT_$SPORE_PORT:-}"
    if [ -n "$mapped" ] && [ -n "${RUNPOD_PUBLIC_IP:-}" ]; then
        printf '%s:%s\n' "$RUNPOD_PUBLIC_IP" "$mapped"
        return
    fi
    address=$(public_address) || address=
    [ -z "$address" ] || printf '%s:%s\n' "$address" "$SPORE_PORT"
}

# Queries the metadata service, only if SPORE_PUBLIC=1. The provider comes from SPORE_PROVIDER or the firmware.
public_address() {
    [ "${SPORE_PUBLIC:-}" = 1 ] || return 0
    url=${SPORE_METADATA_URL:-http://169.254.169.254}
    case "${SPORE_PROVIDER:-$(firmware)}" in
    aws)
        token=$(ask -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$url/latest/api/token") || return 1
        ask -H "X-aws-ec2-metadata-token: $token" "$url/latest/meta-data/public-ipv4"
        ;;
    gcp)
        ask -H 'Metadata-Flavor: Google' \
            "$url/computeMetadata/v1/instance/network-interfaces/0/access-configs/0/external-ip"
        ;;
    azure)
        ask -H 'Metadata: true' "$url/metadata/instance/network/interface/0/ipv4/ipAddress/0/publicIpAddress?api-version=2021-02-01&format=text"
        ;;
    esac
}

ask() { curl -sSf --noproxy '*' --max-time 5 "$@"; }

firmware() {
    case "$(cat /sys/class/dmi/id/sys_vendor /sys/class/dmi/id/product_name 2>/dev/null || true)" in
    *Amazon*) echo aws ;;
    *Google*) echo gcp ;;
    *Microsoft*) echo azure ;;
    esac
}

# --- installing and joining ---

# The `current` symlink is created last and atomically, so an interrupted installation never looks complete.
install_spore() {
    [ ! -x "$SPORE" ] || return 0
    [ -n "${SPORE_BUNDLE:-}${SPORE_PACKAGE:-}$SPORE_INDEX" ] ||
        fail "SPORE_BUNDLE is not set; name a bundle of \`make bundle\`, a file or an http(s) address"
    python=$(find_python) || fail "there is no Python 3.11 or later; install one, or name it with SPORE_PYTHON"
    release="$SPORE_PREFIX/releases/spot-$$"
    mkdir -p "$SPORE_PREFIX/releases"
    if [ -n "${SPORE_BUNDLE:-}" ]; then
        unpack_bundle "$release/bundle"
        # shellcheck disable=SC2046 # one word each
        python=$(find_python $(pythons_of "$release/bundle"))
        set -- --no-index --no-deps --require-hashes --find-links "$release/bundle/wheels" -r "$release/bundle/requirements.txt"
    else
        # pip picks the highest version across all its indexes, so override the machine's extra indexes.
        [ -n "${SPORE_PACKAGE:-}" ] || export PIP_EXTRA_INDEX_URL="$SPORE_INDEX"
        set -- ${SPORE_INDEX:+--index-url "$SPORE_INDEX"} "${SPORE_PACKAGE:-spore-agent}"
    fi
    say "installing with $python into $release"
    "$python" -m venv --without-pip "$release" || fail "$python cannot create a virtual environment (Debian: apt install python3-venv)"
    pip_for "$release" install --quiet --no-compile --disable-pip-version-check "$@" ||
        { rm -rf "$release"; fail "the install failed; see above"; }
    [ ! -d "$release/bundle/client" ] || cp "$release"/bundle/client/*.whl "$release/"
    rm -rf "$release/bundle"
    ln -s "releases/spot-$$" "$SPORE_PREFIX/current.$$"
    mv -T "$SPORE_PREFIX/current.$$" "$SPORE_PREFIX/current"
}

unpack_bundle() {
    mkdir -p "$1"
    case "$SPORE_BUNDLE" in
    http://* | https://*)
        fetched="$1/bundle.tar.gz"
        if command -v curl >/dev/null 2>&1; then
            curl -sSfL "$SPORE_BUNDLE" -o "$fetched"
        else
            "$python" -c 'import sys, urllib.request; urllib.request.urlretrieve(sys.argv[1], sys.argv[2])' "$SPORE_BUNDLE" "$fetched"
        fi || fail "the bundle $SPORE_BUNDLE cannot be fetched"
        ;;
    *) fetched=$SPORE_BUNDLE ;;
    esac
    # Unpack with Python, because some images lack tar and gzip.
    "$python" -c 'import sys, tarfile; tarfile.open(sys.argv[1]).extractall(sys.argv[2])' "$fetched" "$1" ||
        fail "$SPORE_BUNDLE is not a bundle from \`make bundle\`"
}

# Runs the bundle's pip, or else the system's, for the new environment. Debian's Python cannot install pip into it.
pip_for() {
    target=$1
    shift
    for pip in "$target"/bundle/wheels/pip-*.whl; do
        [ -f "$pip" ] || break
        "$target/bin/python" "$pip/pip" "$@"
        return
    done
    if "$python" -m pip --version >/dev/null 2>&1; then
        "$python" -m pip --python "$target/bin/python" "$@"
    elif "$target/bin/python" -m ensurepip >/dev/null 2>&1; then
        "$target/bin/python" -m pip "$@"
    else
        fail "$python has no pip and no ensurepip (Debian: apt install python3-venv)"
    fi
}

join_cluster() {
    [ ! -d "$SPORE_DIR/identity" ] || return 0
    [ -n "${SPORE_TOKEN:-}" ] || fail "SPORE_TOKEN is not set; make one with \`spore token\` on an issuer"
    name=$(node_name)
    try=1
    until printf '%s' "$SPORE_TOKEN" | "$SPORE" join - "$SPORE_DIR" --node "$name"; do
        [ "$try" -lt "$JOIN_TRIES" ] || fail "$name could not join after $try tries; see above"
        sleep "$((try * try))"
        try=$((try + 1))
    done
}

# --- running ---

prepare() {
    install_spore
    export_addresses
    join_cluster
    unset SPORE_TOKEN
}

export_addresses() {
    address=$(advertised)
    if [ -n "$address" ]; then
        export SPORE_ADVERTISE="$address"
    fi
    if [ -n "${SPORE_LISTEN:-}" ]; then
        export SPORE_LISTEN
    fi
}

forward() {
    [ -z "$child" ] || kill -"$1" "$child" 2>/dev/null || true
}

# Restarts the agent when it exits and forwards signals to it. After SIGTERM or SIGINT, exits together with the agent.
supervise() {
    child='' stopping='' pause=1
    trap 'stopping=1; forward TERM' TERM INT
    trap 'forward USR1' USR1
    trap 'forward HUP' HUP
    while :; do
        began=$(date +%s)
        "$SPORE" agent "$SPORE_DIR" &
        child=$!
        [ -z "$stopping" ] || forward TERM # the signal arrived while the agent was starting
        await_child
        child=
        [ -z "$stopping" ] || exit "$code"
        [ "$code" != 2 ] || fail "the agent cannot run as it is configured (exit 2); see above"
        [ "$(($(date +%s) - began))" -lt 60 ] || pause=1
        say "the agent exited with $code; restarting it in $pause s"
        sleep "$pause" &
        wait $! || true
        [ -z "$stopping" ] || exit 0
        pause=$((pause * 2))
        [ "$pause" -le "$RESTART_SECONDS_MAX" ] || pause=$RESTART_SECONDS_MAX
    done
}

# A status above 128 means that the agent was killed or that a signal interrupted `wait`, so wait again. For an agent
# that has exited, a second `wait` returns 127 in some shells and repeats the agent's status in others.
await_child() {
    code=0
    wait "$child" || code=$?
    while [ "$code" -gt 128 ]; do
        before=$code ended='' code=0
        kill -0 "$child" 2>/dev/null || ended=1
        wait "$child" || code=$?
        [ "$code" != 127 ] || code=$before
        [ -z "$ended" ] || break
    done
}

running_pid() {
    pid=$(cat "$PID_FILE" 2>/dev/null) || return 1
    [ -n "$pid" ] && kill -0 "$pid" 2>/dev/null || return 1
    # The pid may have been reused by another process.
    tr '\0' ' ' <"/proc/$pid/cmdline" 2>/dev/null | grep -q spore-spot || return 1
    printf '%s\n' "$pid"
}

# An existing directory keeps its permissions.
make_folder() {
    [ -d "$SPORE_DIR" ] || { mkdir -p "$SPORE_DIR" && chmod 700 "$SPORE_DIR"; }
}

run() {
    make_folder
    if pid=$(running_pid) && [ "$pid" != $$ ]; then
        fail "already running (process $pid)"
    fi
    echo $$ >"$PID_FILE"
    trap 'exit 143' TERM INT # PID 1 ignores signals without a handler; nothing has been ingested yet
    prepare
    supervise
}

start() {
    if pid=$(running_pid); then
        echo "already running (process $pid)"
        return 0
    fi
    make_folder
    if [ "$(wc -c <"$LOG_FILE" 2>/dev/null || echo 0)" -gt "$LOG_BYTES_MAX" ]; then
        mv "$LOG_FILE" "$LOG_FILE.1"
    fi
    if command -v setsid >/dev/null 2>&1; then
        setsid sh "$0" run >>"$LOG_FILE" 2>&1 </dev/null &
    else
        nohup sh "$0" run >>"$LOG_FILE" 2>&1 </dev/null &
    fi
    echo "started; the log is $LOG_FILE"
}

stop() {
    pid=$(running_pid) || { echo "it does not run"; return 0; }
    kill -TERM "$pid"
    waited=0
    while [ "$(running_pid)" = "$pid" ]; do # an unreaped zombie does not count as running
        [ "$waited" -lt "$STOP_SECONDS_MAX" ] || fail "process $pid did not exit within $STOP_SECONDS_MAX s"
        sleep 1
        waited=$((waited + 1))
    done
    echo "stopped"
}

status() {
    if pid=$(running_pid); then
        echo "running (process $pid)"
    else
        echo "not running"
        exit 3
    fi
}

case "${1:-}" in
start) start ;;
run) run ;;
stop) stop ;;
status) status ;;
ready) [ -x "$SPORE" ] && "$SPORE" status --json --dir "$SPORE_DIR" >/dev/null ;;
install) install_spore ;;
exec)
    shift
    trap 'exit 143' TERM INT # PID 1 ignores signals without a handler
    install_spore
    export_addresses
    export SPORE_DIR
    exec "$SPORE" "$@"
    ;;
safe)
    shift
    exec "$SPORE" safe --dir "$SPORE_DIR" "$@"
    ;;
*) fail "usage: spore-spot.sh exec|start|run|ready|safe|stop|status|install" ;;
esac
