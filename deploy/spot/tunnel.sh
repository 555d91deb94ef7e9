#!/bin/sh
# Lets a rented machine reach the node on this laptop, and connects again whenever the connection is lost.
#
#   sh tunnel.sh PORT [SSH OPTIONS] HOST
#
# The node's address must be 127.0.0.1:PORT, and ssh must log in without a prompt. Ctrl-C ends the tunnel.
#
# A laptop that falls asleep closes nothing, and the machine's sshd can keep the port for hours. The remote command
# therefore ends its own SSH session, and only that, once the laptop has been silent for SILENT_SECONDS.
#
# The script exits with 1 if the server refuses forwarding.

set -u
[ $# -ge 2 ] || { echo "usage: tunnel.sh PORT [SSH OPTIONS] HOST" >&2; exit 2; }
port=$1
shift
: "${SILENT_SECONDS:=30}"

# forward REMOTE_PORT [SSH OPTIONS] HOST COMMAND
forward() {
    remote_port=$1
    shift
    while echo; do sleep 1; done 2>/dev/null |
        ssh -T -R "$remote_port:127.0.0.1:$port" -o ExitOnForwardFailure=yes -o ControlPath=none -o BatchMode=yes \
            -o ConnectTimeout=10 -o ServerAliveInterval=10 -o LogLevel=INFO "$@" 2>&1
}

is_refusal() {
    printf %s "$1" | grep -Eq "port forwarding failed|administratively prohibited|exec request failed|support PTY"
}

retries=0
while :; do
    output=$(forward "$port" "$@" "while timeout $SILENT_SECONDS sh -c 'read -r line'; do :; done; kill \$PPID")
    [ -z "$output" ] || printf '%s\n' "$output" >&2
    if ! is_refusal "$output"; then
        echo "tunnel.sh: the connection is down; trying again" >&2
        retries=$((SILENT_SECONDS / 3 + 2)) # a server may permit only this port, which the lost session still has
    # ssh reports a port in use like a refusal. Port 0 asks for any free port.
    elif [ $((retries -= 1)) -ge 0 ] || ! is_refusal "$(forward 0 "$@" true)"; then
        echo "tunnel.sh: port $port may still be in use on the machine; trying again" >&2
    else
        echo "tunnel.sh: the SSH server refuses port forwarding. Connect to the machine's own sshd instead of" \
            "the provider's gateway, or set AllowTcpForwarding there" >&2
        exit 1
    fi
    sleep 3
done
