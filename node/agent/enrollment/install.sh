# Installs the bundle, joins the cluster, and runs `spore "$@"`, or without arguments starts the agent.
#
# The line of `spore invite` downloads this script from the URL in $_u, compares it with the digest in $_d, and
# evaluates it from $_s. It also defines the download function _g, the proxy $_p, and the route $_x that has worked
# (see installer.py). The issuer puts these variables before the script:
#
#   _bundles    one line for each machine type: the type, the archive's SHA-256 and its name
#   _ephemeral  1 if the token admits ephemeral nodes, whose hostnames need not be unique
#   _limit      the upload limit of a persistent node, or nothing
#   _second     where a second node is, below the data directory, if the first cannot use the token
#
# The command inherits this shell's environment, so variables are set in subshells or begin with an underscore.
# shellcheck shell=sh disable=SC2154

_fail() {
    printf 'spore: %s\n' "$*" >&2
    exit 1
}

_check_platform() (
    system="$(uname -s) $(uname -m)"
    [ "${system% *}" = Linux ] || _fail "this machine is $system, and spore needs Linux; nothing was installed"
    [ -n "$_release" ] || _fail "the issuer has no bundle for $system; nothing was installed." \
        "Build one there with \`spore invite --build ${system#* }\`, and invite again with the same options"
    libc=$(getconf GNU_LIBC_VERSION 2>/dev/null)
    case $libc in
    "glibc 2.2"[89]* | "glibc 2."[3-9][0-9]* | "glibc "[3-9]*) ;;
    *) _fail "this machine has ${libc:-no glibc}, and the bundle needs glibc 2.28 or later; nothing was installed" ;;
    esac
)

# The issuer sends to eight machines at once, so the others may wait.
_download() {
    for _x in "$_x" ${_p:+"$_p"}; do
        _g 900 "$1" >"$2" && [ -s "$2" ] && return
    done
}

# Prints the default data directory, as node/base/ipc/address.py finds it.
_default_data() (
    name=spore-$(grep ^Uid: /proc/self/status | cut -f3)$(printf %s "${_home%/}" | tr / -)
    for data in "/var/tmp/$name" "/tmp/$name" "$_home/.spore"; do
        # shellcheck disable=SC3067 # dash, bash and busybox have -O
        [ -O "$data" ] && [ ! -L "$data" ] && break
    done
    while [ -L "$data/successor" ] && cd -P "$data/successor"; do data=$PWD; done
    printf %s "$data"
)

# Deletes what killed installers have left. Other machines may share the directory, and theirs stay for a day.
# The rename keeps an installer that is alive after all from publishing a partly deleted tree.
_sweep() (
    for work in "$_prefix"/releases/.new-*; do
        owner=${work%.*}
        if [ "${owner%.*}" = "$_prefix/releases/.new-$(uname -n)" ] && [ ! -d "/proc/${owner##*.}" ] ||
            [ -n "$(find "$work" -prune -mtime +0)" ]; then
            mv -T "$work" "$work-dead" && rm -rf "$work-dead"
        fi
    done 2>/dev/null
)

# A release gets its name only once it is complete, and has run on this machine.
_install() (
    mkdir -p "$_prefix/releases" && work=$(mktemp -d "$_prefix/releases/.new-$(uname -n).$$.XXXXXX") ||
        _fail "$_prefix cannot be written; set SPORE_PREFIX to another directory"
    trap 'rm -rf "$work"; rmdir "$_prefix/releases" "$_prefix" 2>/dev/null' EXIT
    trap 'exit 143' HUP INT TERM
    printf 'spore: installing %s into %s\n' "$_release" "$_prefix" >&2
    _download "${_u%/*}/$_archive" "$work/archive" ||
        _fail "$_archive cannot be downloaded into $_prefix; nothing was installed"
    [ "$(sha256sum <"$work/archive")" = "$_digest  -" ] ||
        _fail "the download does not match its digest; nothing was installed"
    mkdir "$work/tree" && tar -xzf "$work/archive" -C "$work/tree" ||
        _fail "the bundle cannot be unpacked in $_prefix; nothing was installed"
    "$work/tree/bin/spore" --version >/dev/null </dev/null ||
        _fail "the bundle does not run in $_prefix; nothing was installed. SPORE_PREFIX selects another directory"
    rm "$work/archive"
    sync -f "$work/tree" 2>/dev/null
    mv -T "$work/tree" "$_prefix/releases/$_release" 2>/dev/null || [ -x "$_spore" ] || # another line was faster
        _fail "$_prefix/releases/$_release is damaged; delete it"
    ln -s "releases/$_release" "$work/current" && mv -T "$work/current" "$_prefix/current"
)

# Makes `spore` a command of later shells, unless the machine has one.
_link() (
    ! command -v spore >/dev/null || exit 0
    case :$PATH: in
    *:/usr/local/bin:*) ! ln -s "$_prefix/current/bin/spore" /usr/local/bin/ 2>/dev/null || exit 0 ;;
    esac
    link=$_home/.local/bin/spore # a user's own may be there, although this shell's PATH lacks it
    [ -e "$link" ] || { mkdir -p "${link%/*}" && ln -sfn "$_prefix/current/bin/spore" "$link"; } || exit 0
    # shellcheck disable=SC2016 # the login shell expands it
    line='export PATH="$PATH:$HOME/.local/bin" # for spore'
    set -- .profile
    for name in .bash_profile .bash_login; do # bash reads only the first of the three
        [ ! -f "$_home/$name" ] || set -- "$@" "$name"
    done
    [ "${SHELL##*/}" != zsh ] || set -- "$@" .zprofile
    for name; do
        grep -qsxF "$line" "$_home/$name" || printf '\n%s\n' "$line" >>"$_home/$name"
    done
)

# With this copy, the line needs neither the issuer nor a valid token when it runs on this machine again.
_remember() (
    copy=$_home/.local/share/spore/$_d
    [ ! -e "$copy" ] && mkdir -p "${copy%/*}" && printf %s "$_s" >"$copy.$$" && sync "$copy.$$" && mv "$copy.$$" "$copy"
)

_join() (
    name=${SPORE_NODE:-}
    if [ -z "$name" ] && [ -n "$_ephemeral" ] && [ ! -e "$_data/identity/node.pem" ]; then
        host=$(uname -n | cut -d. -f1 | tr A-Z a-z | tr -cs 'a-z0-9\n' - | cut -c1-40 | sed 's/^-//; s/-$//')
        name=${host:-node}-$(od -An -N3 -tx1 /dev/urandom | tr -d ' ')
    fi
    printf %s "${SPORE_TOKEN:-}" | "$_spore" join - ${name:+--node "$name"} ${_limit:+--limit "$_limit"} \
        ${SPORE_ROOT:+--root "$SPORE_ROOT"} "$@" >&2
)

trap 'exit 143' INT TERM # PID 1 ignores signals without a handler
_home=${HOME:-$(getent passwd "$(id -u)" | cut -d: -f6)}
[ -n "$_home" ] || _fail "this user has no home directory; set HOME"
_prefix=${SPORE_PREFIX:-$_home/.local/share/spore}
case $_prefix in /*) ;; *) _prefix=$PWD/$_prefix ;; esac
read -r _machine _digest _archive <<END
$(printf '%s\n' "$_bundles" | grep "^$(uname -m) ")
END
_release=${_archive%-linux-*}
_release=${_release#spore-}
_spore=$_prefix/releases/$_release/bin/spore

_check_platform || exit
_sweep
[ -x "$_spore" ] || _install || exit
[ -e "$_prefix/current" ] || ln -sfn "releases/$_release" "$_prefix/current"
_link
_remember
# shellcheck disable=SC3067 # only root owns this directory, which exists only where systemd runs
[ ! -O /run/systemd/system ] || "$_spore" service delay >&2 </dev/null
_data=${SPORE_DIR:-$(_default_data)}
if [ ! -e "$_data/identity/node.pem" ]; then
    [ "${1:-}$_ephemeral" = run1 ] || _join || exit # `spore run` joins by itself, and waits for the issuer
elif [ "${1:-}" != run ]; then
    # If the token is refused, the node keeps the rights that it has.
    if [ $# = 0 ]; then _join --start; elif [ -n "$_ephemeral" ]; then _join; fi
    [ ! -e "$_data/$_second/identity/node.pem" ] || export SPORE_DIR="$_data/$_second"
fi
unset SPORE_INVITE # in which templates keep this line, and so the token
[ $# != 0 ] || set -- start
exec "$_spore" "$@"
