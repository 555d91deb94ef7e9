"""Reads the hosts of `spore invite --ssh`, and has the agent open their tunnels."""

import getopt
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from protocol.errors import Code

SSH_OPTIONS = "46AaCfGgKkMNnqsTtVvXxYyB:b:c:D:E:e:F:I:i:J:L:l:m:O:o:P:p:Q:R:S:W:w:"  # the synopsis of ssh(1)
LOGIN_OPTIONS = "46CBbcFIiJlmoPp"  # the others, such as the -L of a provider's command, are for an interactive session


class Destination(NamedTuple):
    """The name of a tunnel, and the arguments with which ssh logs in. Rented machines may differ only in the port."""

    name: str
    arguments: list[str]


def parse_destination(text: str) -> Destination:
    """Parse `[USER@]HOST[:PORT]` with options of ssh, or a whole `ssh` command. Raises CommandError."""
    try:
        options, (host,) = getopt.gnu_getopt(shlex.split(text.strip().removeprefix("ssh ")), SSH_OPTIONS)
    except getopt.GetoptError, ValueError:
        remedy = "write one host, as in root@203.0.113.7:2222, or 'ssh -p 2222 -i KEY root@203.0.113.7'"
        raise CommandError(f"{text!r} is not an SSH login; {remedy}", EXIT_USAGE) from None
    host = host.removeprefix("ssh://")
    if with_port := re.fullmatch(r"([^:]+|.*\]):(\d+)", host):
        host = with_port[1]
        options.append(("-p", with_port[2]))
    arguments = []
    for option, value in options:
        is_file = option in ("-i", "-F") and value != "none"  # the agent has another working directory
        if option[1] in LOGIN_OPTIONS:
            arguments.append(option + (os.path.abspath(os.path.expanduser(value)) if is_file else value))
    port = re.search(r"^-(?:p|o(?i:port)[= ]+)(\d+)$", "\n".join(arguments), re.MULTILINE)
    return Destination(f"{host}:{port[1]}" if port else host, [*arguments, "--", re.sub(r"[][]", "", host)])


def open_tunnel(directory: Path, destination: Destination, port: int) -> int:
    """Return the issuer's port on the machine, once it listens. `port` may be 0. Raises CommandError."""
    if not shutil.which("ssh"):
        raise CommandError("--ssh needs the ssh program; install OpenSSH's client", code=Code.PROGRAM_FAILED)
    with Client(directory) as client:
        if sys.stdin.isatty():  # lets ssh ask about a new machine's host key, which the agent cannot do
            options = ("-T", "-a", "-oClearAllForwardings=yes", "-oRemoteCommand=none", "-oConnectTimeout=15")
            login = ["ssh", "-n", *options, *destination.arguments, "true"]
            subprocess.run(login, stdout=subprocess.DEVNULL, check=False)
        tunnel = client.ask(
            "open_ssh_tunnel",
            host=destination.name,
            ssh_arguments=destination.arguments,
            port=port,
            path=os.environ.get("PATH", ""),
            auth_socket=os.environ.get("SSH_AUTH_SOCK", ""),
        )
    return int(tunnel["port"])
