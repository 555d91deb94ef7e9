"""Builds the line that installs spore on a bare machine from the bundles in an issuer's `bundles/`.

The line contains the digest of a script, and the script those of the bundles, so the downloads need no TLS. The issuer
keeps each script under its digest. A line therefore goes on working after an upgrade, while its bundle is there.
"""

import base64
import hashlib
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from node.agent.enrollment.join import second_node_of, tunnel_advice
from node.base.host.atomic_files import replace_file
from node.peers.pki.tokens import Token, parse_token
from node.peers.sessions.listener import INSTALL_PATH

BUNDLES = "bundles"
BUNDLE_NAME = re.compile(r"spore-(?P<version>[0-9][\w.+]*)-[0-9a-f]{10}-linux-(?P<machine>\w+)\.tar\.gz", re.ASCII)
SCRIPT_NAME = re.compile(r"[0-9a-f]{64}")

# The body of the shell function `_g SECONDS URL [TIMEOUT_PROGRAM]`, which downloads to standard output through the
# proxy in $_x, if any. It explains each failure, and returns 1 if another route may help. The script uses it too.
_DOWNLOAD = (
    "export LC_ALL=C http_proxy=$_x all_proxy= ALL_PROXY=",  # other users could read a password in an argument
    'if type curl>/dev/null 2>&1;then c="curl -q -gfsSpD/dev/stderr --connect-timeout 15 -y$1"',
    'elif wget --help 2>&1|grep -qe "-T[ ,]";then c="wget -SO- -t1 -T$1"',
    'elif type wget>/dev/null 2>&1;then c="${3:+$3 $1} wget -O-"',  # Debian's busybox crashes on -T
    'else echo "spore: install curl or wget first">&2;exit;fi',
    "exec 3>&1 >&2",
    'e=$($c "$2" 2>&1 >&3)&&exit',
    'echo "$e"|grep -om1 "spore: .*"&&exit',  # the issuer's refusal
    'echo "$e"|sed -En "s/[^ ]*@//;/^(curl|wget):|failed|rror|ERROR|writ/p"',  # without the proxy's credentials
    'echo "$e"|grep -qi writ||'  # a full disk
    'echo "spore: the issuer at $_a is down or unreachable'
    '${_x:+ through the proxy, which may allow only port 443}; $_h"',
    "exit 1",
)
# The request has the token's digest, and not the token, because nothing has authenticated the server. The text has
# neither single quotes nor backslashes, so that every shell passes it on unchanged.
_STEPS = (
    '_k=$(printf %s "$SPORE_TOKEN"|sha256sum)||exit 1',
    "_u=http://$_a" + INSTALL_PATH + "${_k%% *}/$_d",
    '_p=$(set -f;IFS=", ";for n in localhost 127.0.0.1 ${no_proxy:-$NO_PROXY}',  # busybox ignores NO_PROXY
    "do case .$_a: in (*.${n#.}:*)exit;esac;done",
    'echo "${https_proxy:-$HTTPS_PROXY}")',
    f"_g()({';'.join(_DOWNLOAD)})",
    'for _x in "" ${_p:+"$_p"};do ${_x:+echo spore: trying HTTPS_PROXY}>&2',
    '_s=$(cat ~/.local/share/spore/$_d 2>/dev/null||_g 15 "$_u" $(command -v timeout))&&break;done',
    '[ "$(printf %s "$_s"|sha256sum)" = "$_d  -" ]&&eval "$_s"',
    '[ "$_s" ]&&echo "spore: no intact installer; repeat the invitation">&2',
    "exit 1",
)


@dataclass(frozen=True, slots=True)
class Bundle:
    path: Path
    version: str
    machine: str


def newest_bundles(directory: Path) -> list[Bundle]:
    """Return the newest bundle for each machine type in a data directory. Raises OSError."""
    newest = {}
    for path in sorted((directory / BUNDLES).glob("*.tar.gz"), key=lambda each: each.stat().st_mtime_ns):
        if named := BUNDLE_NAME.fullmatch(path.name):
            newest[named["machine"]] = Bundle(path, named["version"], named["machine"])
    return [newest[machine] for machine in sorted(newest)]


def install_command(bundles: list[Bundle], token: str, variables: Mapping[str, str], limit: str = "") -> str:
    """Store the script for these bundles, and return the line. It ends with the word `spore`. Raises OSError.

    The line sets `variables` besides the token. `limit` is the upload limit of a persistent node.
    """
    parsed = parse_token(token)
    script = _script(bundles, parsed, limit)
    digest = hashlib.sha256(script).hexdigest()
    replace_file(bundles[0].path.with_name(digest), script, concurrent=True)
    steps = ";".join([f"_d={digest}", f"_a={parsed.addresses[0]}", f'_h="{tunnel_advice(parsed)}"', *_STEPS])
    settings = [f"{name}={value}" for name, value in {"SPORE_TOKEN": token, **variables}.items()]
    return shlex.join(["env", *settings, "sh", "-c", steps, "spore"])


def template_variable(line: str) -> str:
    """Return the line in base64, because RunPod and Vast.ai copy variables into a shell script without escaping."""
    return f"SPORE_INVITE={base64.b64encode(line.encode()).decode()}"


def _script(bundles: list[Bundle], token: Token, limit: str) -> bytes:
    """Return the script without a final newline, which the shell's command substitution would drop."""
    rows = []
    for bundle in bundles:
        with bundle.path.open("rb") as file:
            rows.append(f"{bundle.machine} {hashlib.file_digest(file, 'sha256').hexdigest()} {bundle.path.name}")
    values = {"_bundles": "\n".join(rows), "_ephemeral": "1" if token.ephemeral else "", "_limit": limit}
    values["_second"] = second_node_of(token)
    head = "".join(f"{name}={shlex.quote(value)}\n" for name, value in values.items())
    return (head + Path(__file__).with_name("install.sh").read_text()).rstrip("\n").encode()
