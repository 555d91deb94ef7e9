"""One SSH connection that forwards ports of a remote machine to nodes. See ssh(1) and ssh_config(5).

The user's configuration may have forwardings of its own, which would clash with the user's logins, or expose a service
for as long as the tunnel lasts. `ClearAllForwardings` also drops those on the command line, so the session starts
without any, and gets spore's through its control socket.
"""

import asyncio
import os
import signal
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from tempfile import TemporaryDirectory

from protocol.errors import Code, SporeError

LOGIN_SECONDS = 45  # allows for a jump host and a slow login shell
SILENT_SECONDS = 30
EXIT_SECONDS = 1  # a child of ssh that has left its process group may keep the output open
READY = "spore-tunnel-ready"
# ssh uses the first value of a repeated option, so these precede the user's.
OPTIONS = (
    *("-T", "-a", "-x", "-M", "-oControlPersist=no", "-oBatchMode=yes", "-oClearAllForwardings=yes"),
    *("-oRemoteCommand=none", "-oLogLevel=ERROR", "-oConnectTimeout=15"),
    *("-oServerAliveInterval=10", "-oServerAliveCountMax=3"),
)
# A laptop that falls asleep closes nothing, and sshd can keep the ports for hours. This command therefore ends its own
# session once the heartbeats stop. It checks the process title, because another server may have one process for all.
REMOTE_COMMAND = (
    f"exec sh -c 'echo {READY}; "
    f'while timeout {SILENT_SECONDS} sh -c "read -r line"; do :; done; '
    'grep -q "^sshd.*@notty" /proc/$PPID/cmdline && kill $PPID\''
)


class SshError(SporeError):
    """An SSH tunnel cannot be opened."""

    code = Code.PEER_UNREACHABLE


@dataclass(frozen=True, slots=True)
class Login:
    """The settings of one tunnel. `port` is the issuer's port on the remote machine."""

    host: str
    arguments: list[str]
    port: int
    path: str
    auth_socket: str


@asynccontextmanager
async def forwarding(login: Login, forwards: Sequence[str]) -> AsyncIterator[Process]:
    """Yield ssh once the remote ports listen. Each line on its input is a heartbeat. Raises SshError and OSError."""
    with TemporaryDirectory(prefix="spore-ssh-", dir="/tmp") as private:  # a socket's path must be short
        control = f"-S{private}/control"
        async with _ssh(login, *OPTIONS, control, *login.arguments, REMOTE_COMMAND) as session:
            async with asyncio.timeout(LOGIN_SECONDS):
                await _logged_in(session)
                async with _ssh(login, "-F/dev/null", control, "-Oforward", *forwards, "host") as request:
                    output, _ = await request.communicate()
            if request.returncode:
                raise SshError(
                    f"{_last_lines(output)}. If the port is in use there, add --tunnel-port. If the server refuses "
                    "forwarding, use the machine's own sshd and not the provider's gateway, or set AllowTcpForwarding"
                )
            yield session


async def _logged_in(session: Process) -> None:
    assert session.stdout is not None
    try:
        await session.stdout.readuntil(READY.encode())
    except asyncio.IncompleteReadError as error:
        remedy = "`ssh HOST true` must work without a prompt for the agent's user"
        raise SshError(f"{_last_lines(error.partial)}; {remedy}") from None
    except asyncio.LimitOverrunError:
        raise SshError("the login prints too much; correct the shell's start-up files there") from None


@asynccontextmanager
async def _ssh(login: Login, *arguments: str) -> AsyncIterator[Process]:
    """Run ssh, and finally kill it with its `ProxyCommand`."""
    env = {**os.environ, "PATH": login.path or os.defpath}
    if os.path.exists(login.auth_socket):  # after a reboot, only the agent's own may work  # noqa: ASYNC240
        env["SSH_AUTH_SOCK"] = login.auth_socket
    process = await asyncio.create_subprocess_exec(
        "ssh", *arguments, stdin=PIPE, stdout=PIPE, stderr=STDOUT, env=env, start_new_session=True
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with suppress(TimeoutError):
            async with asyncio.timeout(EXIT_SECONDS):
                await process.communicate()


def _last_lines(output: bytes) -> str:
    lines = output[-400:].decode(errors="replace").strip().splitlines()
    return " ".join(lines[-2:]).rstrip(".") or "ssh has exited"
