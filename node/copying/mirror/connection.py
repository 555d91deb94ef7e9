"""Connects to the remote side of a directory sync: through the local agent, or over SSH after uploading its code."""

import json
import os
import re
import shlex
import socket
import subprocess
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from node.base.host.addresses import short_host_name
from node.base.ipc.address import user_name
from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.copying.mirror import endpoint
from node.copying.mirror.addresses import Address
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, reason
from node.copying.mirror.errors import MirrorError
from protocol.errors import Code

Pace = Callable[[int], int]
# ssh uses the first value of a repeated option (ssh_config(5)), so the user's options precede these.
SSH_OPTIONS = ("-T", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10", "-oClearAllForwardings=yes")
END_SECONDS = 2.0  # how long ssh may take to exit after its input is closed
NOT_STARTED = (126, 127)  # a shell's exit statuses for a command that is not executable, or unknown
REMOTE_COMMAND_SINCE = (7, 6)  # older releases of OpenSSH reject the option
VERSION_SECONDS_MAX = 10  # `ssh -V` answers at once
# One line without quotes, so that every login shell passes it on unchanged.
_BOOT = "import os,zlib;b=bytearray();[b.extend(os.read(0,{0}-len(b))) for i in range({0}) if len(b)<{0}];exec(zlib.decompress(b))"  # noqa: E501
_LOADER = """import json, sys
if sys.version_info < (3, 8):
    sys.exit("the remote host needs Python 3.8 or later")
for name, source in json.loads({!r}):
    module = sys.modules[name] = type(sys)(name)
    exec(compile(source, name, "exec"), module.__dict__)
module.main()"""


@cache
def this_login() -> str:
    """Return USER@HOST. It is cached, so that a running mirror keeps its name when the host name changes."""
    return f"{user_name(os.geteuid())}@{short_host_name()}"


def paced(bytes_per_second: int | None) -> Pace:
    """Return a rate limiter that several connections can share."""
    if not bytes_per_second:
        return int
    from node.peers.content.throttle import Throttle

    return Throttle(bytes_per_second).allow


def connect(address: Address, directory: Path, pace: Pace = int) -> AbstractContextManager[Channel]:
    """Open a channel. `directory` is the local node's data directory. Raises ChannelBrokenError, EndpointError."""
    return _over_ssh(address, pace) if address.ssh else _through_agent(address.host, directory, pace)


@contextmanager
def _through_agent(node: str, directory: Path, pace: Pace) -> Iterator[Channel]:
    try:
        with Client(directory) as client:
            client.ask("tunnel", node=node)
            sock = client.sock.dup()
    except CommandError as error:
        usage = error.exit_code == EXIT_USAGE
        raise (MirrorError(error.message, error.code) if usage else ChannelBrokenError(error.message)) from None
    with sock:
        yield Channel(sock.fileno(), sock.fileno(), pace)


@cache
def _program() -> bytes:
    folder = Path(endpoint.__file__).parent
    sources = [(f"{endpoint.__name__}.{name}", (folder / f"{name}.py").read_text("utf-8")) for name in endpoint.MODULES]
    return zlib.compress(_LOADER.format(json.dumps(sources)).encode())


@contextmanager
def _over_ssh(address: Address, pace: Pace) -> Iterator[Channel]:
    near, far = socket.socketpair()
    with near, far, TemporaryDirectory(prefix="spore-ssh-") as scratch, open(f"{scratch}/said", "w+b") as stderr:
        boot = shlex.quote(_BOOT.format(len(_program())))
        command = [*_login(address, Path(scratch)), f"{address.python} -I -S -c {boot}"]
        try:
            where = scratch if address.pinned else None
            process = subprocess.Popen(command, stdin=far.fileno(), stdout=far.fileno(), stderr=stderr, cwd=where)
        except OSError as error:
            raise MirrorError(f"{command[0]} cannot be run: {reason(error)}", Code.PROGRAM_FAILED) from None
        far.close()
        try:
            try:
                channel = Channel(near.fileno(), near.fileno(), pace)
                channel.write(_program())
                yield channel
            finally:
                near.close()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(END_SECONDS)
                process.kill()
                process.wait()
        except ChannelBrokenError:
            if process.returncode in NOT_STARTED:
                remedy = "name a Python 3.8 or later there with --remote-python, or install one"
                raise MirrorError(f"{address.host} has no {address.python}; {remedy}", Code.PROGRAM_FAILED) from None
            stderr.seek(0)
            if process.returncode > 0 and (lines := stderr.read().decode(errors="replace").strip().splitlines()):
                raise ChannelBrokenError(lines[-1][:400]) from None
            raise


@cache
def _without_remote_command(program: str) -> tuple[str, ...]:
    """Return the option that overrides a configured `RemoteCommand`, with which ssh runs no other command."""
    said = b""
    if os.path.basename(program) == "ssh":
        with suppress(OSError, subprocess.SubprocessError):
            asked = [program, "-V"]
            said = subprocess.run(
                asked, input=b"", capture_output=True, check=False, timeout=VERSION_SECONDS_MAX
            ).stderr
    version = re.match(rb"OpenSSH_(\d+)\.(\d+)", said)
    return () if version and (int(version[1]), int(version[2])) < REMOTE_COMMAND_SINCE else ("-oRemoteCommand=none",)


def _login(address: Address, scratch: Path) -> list[str]:
    if address.pinned is None:
        return [*address.ssh, *SSH_OPTIONS, *_without_remote_command(address.ssh[0]), "--", address.host]
    from node.peers.transports.ssh import ALIAS, CONFIG, configure

    configure(address.pinned, scratch)
    return [*address.ssh, "-T", "-F", CONFIG, ALIAS]
