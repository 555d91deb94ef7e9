#!/bin/sh
# Joins an ephemeral machine to a cluster and supervises its agent, with or without systemd. Use it in
# cloud-init and user-data (AWS, GCP, Azure, Lambda), on-start commands (Vast.ai, RunPod), containers (as PID 1).
#
#   spore-spot.sh exec ARGS install, then become `spore ARGS`, as in `exec run --name run7 --dir out -- python train.py`
#   spore-spot.sh start     install, then join and supervise in the background; does nothing if already running
#   spore-spot.sh run       the same in the foreground; suitable as PID 1
#   spore-spot.sh ready     exit 0 if the agent responds and, on an ephemeral node, is connected; 1 until then, 2 with
#                           the cause if it has failed or is rejected, and 3 if it does not run; `--wait [SECONDS]`
#                           waits while it starts (600 s)
#   spore-spot.sh safe      exit 0 only if terminating this machine loses nothing; takes the options of `spore safe`
#   spore-spot.sh stop      run the final flush and stop
#   spore-spot.sh status    exit 0 while it runs, 3 otherwise
#   spore-spot.sh install   only install, for building images
#
# Environment variables. The first run needs SPORE_TOKEN and, to install, SPORE_BUNDLE, SPORE_PACKAGE or SPORE_INDEX:
#
#   SPORE_TOKEN      from `spore token --guest --role selfplay --uses N` on an issuer. For `exec run`, use
#                    `--write GLOB` instead of the role. Each start applies it, which replaces an expired certificate
#   SPORE_USER       for root: the account that trains, and so runs the agent (the owner of an existing node, else root)
#   SPORE_DIR        the node's data directory, on a local disk (/var/lib/spore for root, else ~/.spore)
#   SPORE_ROOT       for `start` and `run`: the directory in which your programs run (SPORE_DIR/files)
#   SPORE_NODE       the node's name (from VAST_CONTAINERLABEL, RUNPOD_POD_ID, else the host's name and a random suffix)
#   SPORE_PORT       the port the agent binds (7946)
#   SPORE_ADVERTISE  host:port where others dial it (from Vast.ai's and RunPod's port mappings, and from the metadata
#                    service when SPORE_PUBLIC=1; without one the node dials out only, which is enough)
#   SPORE_PREFIX     the installation directory (/opt/spore for root, else ~/.local/share/spore)
#   SPORE_BUNDLE     the bundle of `make bundle` or `spore invite --build`, as a file or an http(s) URL
#   SPORE_PACKAGE    what pip installs if there is no bundle, such as git+https://HOST/REPOSITORY@COMMIT
#   SPORE_INDEX      your own index, with spore-agent and its dependencies. No other index is used, because anyone who
#                    registered that name there could steal the token
#   SPORE_PYTHON     the Python (3.15 or later) for SPORE_PACKAGE and SPORE_INDEX
#
# As root under systemd, it lets the agent delay a shutdown (`spore service delay`), and `start` runs in a transient
# unit that stops before the network. SYSTEMD_OFFLINE=1 turns both off.
#
# All other SPORE_ variables are passed to the agent unchanged: SPORE_FLUSH_SECONDS, SPORE_PROVIDER, …

set -eu

say() { printf 'spore-spot: %s\n' "$*" >&2; }

# The process that starts the node leaves the cause for `ready`.
fail() {
    say "$*"
    [ -z "$starting" ] || write_state "$FAILURE_FILE" "$*"
    exit 2
}

starting='' account=''
# The second case is a user for whom root has set up the node.
# shellcheck disable=SC3067 # dash, bash and busybox have -O
if [ "$(id -u)" = 0 ] || { [ -O /var/lib/spore/spot.pid ] && [ -d /opt/spore ] && [ ! -d "${HOME:-}/.spore/identity" ]; }; then
    : "${SPORE_DIR:=/var/lib/spore}" "${SPORE_PREFIX:=/opt/spore}"
else
    : "${SPORE_DIR:=$HOME/.spore}" "${SPORE_PREFIX:=$HOME/.local/share/spore}"
fi
case $SPORE_DIR in /*) ;; *) SPORE_DIR=$PWD/$SPORE_DIR ;; esac
case $SPORE_PREFIX in /*) ;; *) SPORE_PREFIX=$PWD/$SPORE_PREFIX ;; esac
case ${SPORE_ROOT:-/} in /*) ;; *) SPORE_ROOT=$PWD/$SPORE_ROOT ;; esac
# A host that is listed in the hosts file uses the port from that file, unless SPORE_PORT is set.
[ -z "${SPORE_PORT:-}" ] || : "${SPORE_LISTEN:=0.0.0.0:$SPORE_PORT}"
: "${SPORE_PORT:=7946}" "${SPORE_INDEX:=}"
SPORE="$SPORE_PREFIX/current/bin/spore"
PID_FILE="$SPORE_DIR/spot.pid"
LOG_FILE="$SPORE_DIR/spot.log"
FAILURE_FILE="$SPORE_DIR/spot.failure"
JOIN_TRIES=8           # with backoff: about two minutes, enough for an issuer to restart
RESTART_SECONDS_MAX=30 # upper bound of the backoff between agent restarts
STOP_SECONDS_MAX=180   # the longest grace period, plus time to exit
FAILURES_MAX=3         # after so many crashes or refusals in a row, `ready` reports a failure; the tries go on
READY_SECONDS=600      # enough for a slow download and all tries to join
REJECTED_SECONDS=15    # a member that restarts may seem to reject the node for a moment
LAUNCH_SECONDS=3       # `ready --wait` may overtake a `run &` on the line before it
VPNS='tailscaled.service wg-quick.target wg-quick@wg0.service openvpn.service zerotier-one.service netbird.service nebula.service'

# --- the account ---

# Sets `account` if root acts for another user. Only an agent of the user who trains can read private files.
# SUDO_USER does not count, because a start-up script that uses sudo may also train as root.
choose_account() {
    if [ -n "${SPORE_USER:-}" ]; then
        uid=$(id -u -- "$SPORE_USER" 2>/dev/null) || fail "SPORE_USER is $SPORE_USER, but there is no such account"
        case $(id -u) in 0 | "$uid") ;; *) fail "only root can run the agent as $SPORE_USER" ;; esac
    fi
    [ "$(id -u)" = 0 ] || return 0
    owner=$(stat -c %U "$SPORE_DIR/identity" 2>/dev/null || stat -c %U "$PID_FILE" 2>/dev/null) || owner=root
    owner=${SPORE_USER:-$owner}
    uid=$(id -u -- "$owner" 2>/dev/null) && [ "$uid" != 0 ] || return 0
    command -v setpriv >/dev/null || fail "running the agent as $owner needs setpriv; install util-linux"
    account=$owner
}

# Replaces this process with a command of the account. Unlike su, setpriv(1) leaves no process in between for signals.
become() {
    [ -n "$account" ] || exec "$@"
    HOME=$(getent passwd "$account" | cut -d: -f6)
    export HOME USER="$account" LOGNAME="$account" SPORE_DIR SPORE_PREFIX
    unset XDG_RUNTIME_DIR
    exec setpriv --reuid "$account" --regid "$(id -g "$account")" --init-groups "$@"
}

# Root does not write in the account's directory, where any name could be a symlink.
write_state() {
    printf '%s\n' "$2" | (become tee "$1") >/dev/null
}

# Continues with the command $1 as the account, from a copy of this script that the account can read.
hand_over() {
    [ -n "$account" ] || return 0
    copy=$SPORE_PREFIX/spore-spot.sh
    cmp -s "$0" "$copy" || install -m 755 "$0" "$copy" || fail "$copy cannot be written"
    (become test -r "$copy" -a -x "$SPORE") || fail "$account cannot read $SPORE_PREFIX; set SPORE_PREFIX to another directory"
    cd /
    become sh "$copy" "$1"
}

# --- interpreter, node name and address ---

# Prints the first Python 3.15 or later among SPORE_PYTHON and the usual names from newest to oldest.
find_python() {
    for name in ${SPORE_PYTHON:-} python3.16 python3.15 python3; do
        if command -v "$name" >/dev/null 2>&1 &&
            "$name" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; then
            printf '%s\n' "$name"
            return 0
        fi
    done
    return 1
}

# Prints the node name: at most 63 of a-z, 0-9, '.', '_' and '-', beginning and ending with a letter or digit.
# Prints nothing if only the host's name is known, which rentals often share. `spore join` then makes it unique.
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
        return 0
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
# shellcheck disable=SC2030 # the functions below run in this subshell
install_spore() (
    [ ! -x "$SPORE" ] || exit 0
    [ -n "${SPORE_BUNDLE:-}${SPORE_PACKAGE:-}$SPORE_INDEX" ] ||
        fail "SPORE_BUNDLE is not set; name a bundle of \`make bundle\`, a file or an http(s) address"
    umask 022 # every user runs the release
    unwritable="$SPORE_PREFIX cannot be written; set SPORE_PREFIX to another directory"
    must "$unwritable" mkdir -p "$SPORE_PREFIX/releases"
    release=$(mktemp -d "$SPORE_PREFIX/releases/spot-XXXXXX") || fail "$unwritable"
    work=$release
    trap 'rm -rf "$work"' EXIT
    chmod 755 "$release"
    if [ -n "${SPORE_BUNDLE:-}" ]; then
        unpack_bundle "$release/bundle"
        install_tree "$release/bundle"
    else
        install_package
        trap - EXIT # the virtual environment is the release
    fi
    ln -sfn "releases/${release##*/}" "$SPORE_PREFIX/current.$$"
    must "$unwritable" mv -T "$SPORE_PREFIX/current.$$" "$SPORE_PREFIX/current"
)

# Runs a command, or fails with the message $1 and the command's output.
must() {
    message=$1
    shift
    output=$("$@" 2>&1) || fail "$message${output:+ ($output)}"
}

unpack_bundle() {
    mkdir "$1"
    archive=$SPORE_BUNDLE
    case "$SPORE_BUNDLE" in
    http://* | https://*)
        archive=$1.tar.gz
        must "the bundle $SPORE_BUNDLE cannot be fetched" download "$SPORE_BUNDLE" "$archive"
        ;;
    esac
    [ -e "$archive" ] || fail "the bundle $SPORE_BUNDLE does not exist; correct SPORE_BUNDLE"
    must "the bundle $SPORE_BUNDLE cannot be unpacked" extract "$archive" "$1"
    rm -f "$1.tar.gz"
    for member in release bin/spore; do
        [ -s "$1/$member" ] || fail "$SPORE_BUNDLE is not a bundle of spore; build one with \`make bundle\`"
    done
}

download() {
    if command -v curl >/dev/null; then
        curl -sSfL --retry 3 --speed-time 60 "$1" -o "$2"
    elif command -v wget >/dev/null; then
        wget -T 60 -O "$2" "$1"
    else
        "$(find_python || echo python3)" -c 'import sys, urllib.request; urllib.request.urlretrieve(*sys.argv[1:])' "$@"
    fi
}

extract() {
    if command -v tar >/dev/null && command -v gzip >/dev/null; then
        tar -xof "$1" -C "$2"
    else
        "$(find_python || echo python3)" -m tarfile --extract "$@"
    fi
}

# Installs an unpacked bundle with the same name and files as the Ansible role, which can then upgrade this machine.
install_tree() {
    libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || libc="no glibc"
    must "the bundle does not run on this machine ($(uname -m), $libc): it needs glibc 2.28 or later, and must be built with \`make bundle MACHINES=$(uname -m)\`" \
        "$1/bin/spore" --version
    release=$SPORE_PREFIX/releases/$(cat "$1/release")
    say "installing into $release"
    [ ! -d "$1/client" ] || cp "$1"/client/*.whl "$1"
    touch "$1/requirements.txt"
    sync -f "$1" 2>/dev/null || true
    mv -T "$1" "$release" 2>/dev/null || [ -x "$release/bin/spore" ] || fail "$release is damaged; delete it"
}

# Installs a package into a virtual environment.
install_package() {
    remedy="use the bundle of \`make bundle\`, which includes Python"
    python=$(find_python) || fail "there is no Python 3.15 or later; name one with SPORE_PYTHON, or $remedy"
    # pip picks the highest version across all its indexes, so override the machine's extra indexes.
    [ -n "${SPORE_PACKAGE:-}" ] || export PIP_EXTRA_INDEX_URL="$SPORE_INDEX"
    set -- ${SPORE_INDEX:+--index-url "$SPORE_INDEX"} "${SPORE_PACKAGE:-spore-agent}"
    say "installing with $python into $release"
    must "$python cannot create a virtual environment; $remedy" "$python" -m venv --without-pip "$release"
    must "the install failed" pip_for "$release" install --quiet --no-compile --disable-pip-version-check "$@"
}

# Makes `spore` a command for this node, if spore is in its default directory and the name is free.
install_command() (
    case $SPORE_PREFIX in
    /opt/spore) file=/usr/local/bin/spore ;;
    "${HOME:-}/.local/share/spore") file=$HOME/.local/bin/spore ;;
    *) exit 0 ;;
    esac
    umask 022
    [ ! -e "$file" ] && [ ! -L "$file" ] && mkdir -p "${file%/*}" && cat >"$file" <<END && chmod 755 "$file"
#!/bin/sh
[ -n "\${SPORE_DIR:-}" ] || export SPORE_DIR=$(quoted "$SPORE_DIR")
exec $(quoted "$SPORE") "\$@"
END
)

quoted() { printf '%s\n' "$1" | sed "s/'/'\\\\''/g; s/.*/'&'/"; }

# Runs the system's pip for the new environment. Debian's Python cannot install pip into it.
pip_for() {
    target=$1
    shift
    if "$python" -m pip --version >/dev/null 2>&1; then
        "$python" -m pip --python "$target/bin/python" "$@"
    elif "$target/bin/python" -m ensurepip >/dev/null 2>&1; then
        "$target/bin/python" -m pip "$@"
    else
        fail "$python has no pip and no ensurepip (Debian: apt install python3-venv)"
    fi
}

# A failed join leaves a key in identity/, but no certificate.
has_joined() { [ -e "$SPORE_DIR/identity/node.pem" ]; }

# A node that has joined before keeps its name and its root.
apply_token() {
    has_joined || set -- ${name:+--node "$name"} ${SPORE_ROOT:+--root "$SPORE_ROOT"}
    output=$(printf '%s' "$join_token" | "$SPORE" join - "$SPORE_DIR" "$@" 2>&1)
}

join_cluster() {
    name=$(node_name)
    try=1
    until apply_token; do
        case $output in # a refused token may still work once the clock is set, or its issuer is back
        *'[token_invalid]'*) [ "$try" -lt "$FAILURES_MAX" ] || write_state "$FAILURE_FILE" "${name:-this machine} could not join: $output" ;;
        *'choose another'*) # a pod may return with an empty disk, and a guest cannot take a name from an earlier token
            [ -n "${SPORE_NODE:-}" ] || name="$(printf %.54s "${name:-node}")-$(cut -c1-8 /proc/sys/kernel/random/uuid)" ;;
        esac
        [ "$try" -lt "$JOIN_TRIES" ] || fail "${name:-this machine} could not join after $try tries: $output"
        say "$output"
        sleep "$((try * try))"
        try=$((try + 1))
    done
    rm -f "$FAILURE_FILE"
    printf '%s\n' "$output"
}

# --- systemd ---

controls_systemd() { [ -d /run/systemd/system ] && [ "${SYSTEMD_OFFLINE:-}" != 1 ] && [ "$(id -u)" = 0 ]; }

allow_delay() {
    ! controls_systemd || "$SPORE" service delay >&2 </dev/null || say "a shutdown may not wait for the final flush"
}

# Continues `start` in a unit of its own. cloud-init's unit signals its leftovers only after the network has stopped.
# Unlike a service, a scope inherits the environment, so no secret is stored in it (systemd-run(1)).
enter_unit() {
    controls_systemd && [ "${SPOT_UNIT:-}" != $$ ] || return 0
    # The user's own forking service would end without its processes.
    service=$(sed -n 's|.*/\([^/]*\.service\)$|\1|p' /proc/self/cgroup | tail -n 1)
    [ -z "$service" ] || [ "$(systemctl show --property=Type "$service")" != Type=forking ] || return 0
    set -- systemd-run --quiet --scope --collect --description="spore agent" --property="TimeoutStopSec=$STOP_SECONDS_MAX" \
        --property="After=network.target network-online.target nss-lookup.target local-fs.target remote-fs.target dbus.service $VPNS"
    "$@" true || return 0
    say "the agent runs in the transient unit spore-spot-$$.scope"
    export SPOT_UNIT=$$
    exec "$@" --unit="spore-spot-$$" sh "$0" start
}

# --- running ---

# The steps of the command $1, `start` or `run`, that need no other node.
prepare() {
    choose_account
    make_folder
    [ "$(running_pid)" = $$ ] || write_state "$PID_FILE" $$ || fail "$SPORE_DIR cannot be written"
    (become rm -f "$FAILURE_FILE")
    starting=1
    trap 'exit 143' TERM INT # PID 1 ignores signals without a handler; nothing has been ingested yet
    make_root
    install_spore
    install_command 2>/dev/null || true # the agent does not need it
    has_joined || [ -n "${SPORE_TOKEN:-}" ] || fail "SPORE_TOKEN is not set; make one with \`spore token --guest --role ROLE\` on an issuer"
    allow_delay
    hand_over "$1"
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
# Returns only if the agent cannot run with its configuration or its certificate.
supervise() {
    child='' stopping='' pause=1 crashes=0
    trap 'stopping=1; forward TERM; rm -f "$FAILURE_FILE" || true' TERM INT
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
        [ "$code" != 2 ] || return 0
        [ "$(($(date +%s) - began))" -lt 60 ] || pause=1 crashes=0
        crashes=$((code == 0 ? 0 : crashes + 1))
        if [ "$crashes" -lt "$FAILURES_MAX" ]; then
            rm -f "$FAILURE_FILE"
        else
            write_state "$FAILURE_FILE" "the agent has exited $crashes times in a row, last with $code"
        fi || true # a full or read-only disk must not end the restarts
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

# An existing directory keeps its permissions, and its owner unless it is an empty one of root's.
make_folder() {
    [ -d "$SPORE_DIR" ] || (become mkdir -p -m 700 "$SPORE_DIR") 2>/dev/null ||
        must "$SPORE_DIR cannot be created; set SPORE_DIR to another directory" install -d -m 700 "$SPORE_DIR"
    [ -n "$account" ] || return 0
    find "$SPORE_DIR" -maxdepth 0 -type d -user 0 -empty -exec chown -h "$account:" {} +
    (become test -w "$SPORE_DIR") ||
        fail "$account cannot write $SPORE_DIR; to change the agent's account, run \`chown -R $account:\` on it and on the node's root"
}

# The join sets the root. A node with another root still starts, because it may have unsent data.
make_root() {
    [ -n "${SPORE_ROOT:-}" ] || return 0
    if has_joined; then
        [ -n "$account" ] || [ "$(readlink -f "$SPORE_DIR/files")" = "$(readlink -f "$SPORE_ROOT")" ] ||
            say "SPORE_ROOT has no effect, because this node has joined already; \`spore join TOKEN --root PATH\` changes its root"
        return 0
    fi
    [ -d "$SPORE_ROOT" ] || (become mkdir -p "$SPORE_ROOT") 2>/dev/null ||
        must "$SPORE_ROOT cannot be created; correct SPORE_ROOT" install -d ${account:+-o "$account"} "$SPORE_ROOT"
    (become test -w "$SPORE_ROOT") || fail "$SPORE_ROOT cannot be written; set SPORE_USER to its owner"
}

run() {
    if pid=$(running_pid) && [ "$pid" != $$ ] && [ "$pid" != "$PPID" ]; then # the parent may be `start`
        fail "already running (process $pid)"
    fi
    prepare run
    export_addresses
    join_token=${SPORE_TOKEN:-} may_need_token=''
    unset SPORE_TOKEN
    if ! has_joined; then
        join_cluster
    elif [ -n "$join_token" ]; then # one try, because a node with a valid certificate needs neither token nor issuer
        apply_token || may_need_token=1
        case $output in
        *'already has an identity'*) may_need_token='' ;; # a persistent node rejoins only by hand
        ?*) say "$output" ;;
        esac
    fi
    supervise
    if [ -n "$may_need_token" ]; then
        trap 'exit 143' TERM INT
        join_cluster
        supervise
    fi
    fail "the agent cannot run as it is configured (exit 2); see its log"
}

start() {
    if pid=$(running_pid) && [ "$pid" != $$ ]; then
        echo "already running (process $pid)"
        return 0
    fi
    enter_unit
    prepare start
    if [ "$(id -u)" = 0 ] && [ -z "${SPORE_USER:-}" ]; then
        say "the agent runs as root, and other users cannot use it; if another user trains, set SPORE_USER to that user"
    fi
    must "$LOG_FILE cannot be written" touch "$LOG_FILE"
    if command -v setsid >/dev/null 2>&1; then
        setsid sh "$0" run >>"$LOG_FILE" 2>&1 </dev/null &
    else
        nohup sh "$0" run >>"$LOG_FILE" 2>&1 </dev/null &
    fi
    echo $! >"$PID_FILE.new"
    mv "$PID_FILE.new" "$PID_FILE"
    echo "started; the log is $LOG_FILE"
}

ready() {
    case "$#:${1:-}" in
    0:) seconds=0 ;;
    [12]:--wait) seconds=${2:-$READY_SECONDS} ;;
    *) seconds= ;;
    esac
    [ "$seconds" -ge 0 ] 2>/dev/null || fail "usage: spore-spot.sh ready [--wait [SECONDS]]"
    began=$(date +%s)
    rejected_since=''
    until is_ready; do
        waited=$(($(date +%s) - began))
        pid=$(running_pid) || pid= # before the failure is read, because a process writes that and then exits
        [ -n "$rejection" ] || rejected_since=''
        if [ -n "$rejection" ]; then
            rejected_for=$((waited - ${rejected_since:=$waited}))
            if [ "$waited" -ge "$seconds" ] || [ "$rejected_for" -ge "$REJECTED_SECONDS" ]; then
                not_ready 2 "rejected: $rejection"
            fi
        elif [ -n "$connecting" ]; then
            [ "$waited" -lt "$seconds" ] || not_ready 1 "still connecting: $connecting"
        elif [ -s "$FAILURE_FILE" ]; then
            not_ready 2 "failed: $(become cat "$FAILURE_FILE")"
        elif [ -n "$pid" ]; then
            [ "$waited" -lt "$seconds" ] || not_ready 1 "still starting"
        elif [ "$waited" -ge "$seconds" ] || [ "$waited" -ge "$LAUNCH_SECONDS" ]; then
            not_ready 3 "not running in $SPORE_DIR; run \`spore-spot.sh start\`"
        fi
        sleep 1
    done
}

# Sets `rejection` or `connecting` if the agent responds, but cannot exchange data.
is_ready() {
    choose_account
    rejection='' connecting=''
    [ -e "$SPORE_DIR/agent.sock" ] && facts=$(become "$SPORE" status --json --dir "$SPORE_DIR" 2>/dev/null) || return 1
    rejection=$(status_field shut_out)
    connecting=$(status_field connecting)
    [ -z "$rejection$connecting" ]
}

status_field() { printf '%s\n' "$facts" | sed -n "s/^  \"$1\": \"\(.*\)\",\{0,1\}\$/\1/p"; }

# Exits with the code $1, after the end of the log and the message $2.
not_ready() {
    (become tail -n 5 "$LOG_FILE") >&2 2>/dev/null || true
    say "$2"
    exit "$1"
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
ready)
    shift
    ready "$@"
    ;;
install) install_spore ;;
exec)
    shift
    trap 'exit 143' TERM INT # PID 1 ignores signals without a handler
    install_spore
    allow_delay
    export_addresses
    export SPORE_DIR
    [ -z "${SPORE_USER:-}" ] || choose_account # the caller's program changes its user only on request
    [ -z "$account" ] || make_folder
    become "$SPORE" "$@"
    ;;
safe)
    shift
    exec "$SPORE" safe --dir "$SPORE_DIR" "$@"
    ;;
*) fail "usage: spore-spot.sh exec|start|run|ready|safe|stop|status|install" ;;
esac
