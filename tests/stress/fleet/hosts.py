"""Test hosts: overlays on the base root in their own namespaces, with sshd and optionally systemd.

This module runs inside the sandbox (see `enclosure`), which cleans up after it. The bridge and the control machine are
in the sandbox's network namespace, so their addresses cannot collide with real ones.
"""

import shlex
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from tests.stress.fleet.enclosure import cgroups

BRIDGE = "fleet0"
CONTROLLER = "10.0.0.254"
PREFIX_BITS = 24
BOOT_SECONDS = 60.0  # sshd responds after one second on an idle machine
BACKUP_HOST = "10.0.0.6 backup.example.com"  # the backup host, which is not in the cluster
INNER = Path(__file__).with_name("inner.sh")
LOGIN = "ubuntu"  # as on a cloud image, it has sudo and a private home directory
CREATE_LOGIN = f"""set -e
useradd --create-home --shell /bin/bash --password '*' {LOGIN}
cp -r ~/.ssh ~{LOGIN}/
chown -R {LOGIN}: ~{LOGIN}/.ssh
chmod 750 ~{LOGIN}
echo '{LOGIN} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{LOGIN}
"""
METADATA_URL = "http://127.0.0.1:9"  # a closed port of the test host, instead of a provider's metadata service


class HostFailedError(Exception):
    """A host or a command on it failed. The message contains its output."""


def run(*command: str, seconds: float = 120.0, **options: object) -> str:
    """Run a command and return its standard output. Raises `HostFailedError` with all output if it fails."""
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=seconds, **options)  # type: ignore[call-overload]
    if done.returncode != 0:
        raise HostFailedError(f"{shlex.join(command)}: exit {done.returncode}\n{done.stdout}{done.stderr}")
    return str(done.stdout)


def open_network() -> None:
    """Set up loopback, the bridge that connects all hosts, and a private /run/netns."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", BRIDGE, "type", "bridge")
    run("ip", "addr", "add", f"{CONTROLLER}/{PREFIX_BITS}", "dev", BRIDGE)
    run("ip", "link", "set", BRIDGE, "up")
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")


@dataclass
class TestHost:
    """One host. `up` starts it and `ssh` runs commands on it. It ends with `cut_off` or with the sandbox."""

    __test__ = False

    name: str
    number: int
    work: Path
    base: Path
    systemd: bool = True  # otherwise only sshd runs, as in a rented container
    has_sessions: bool = False  # whether a login gets a scope and a user manager, which slows it down
    is_connected: bool = True
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    @property
    def address(self) -> str:
        return f"10.0.0.{self.number}"

    @property
    def folder(self) -> Path:
        return self.work / "hosts" / self.name

    @property
    def root(self) -> Path:
        """The host's root file system, as seen from outside."""
        return self.folder / "root"

    @property
    def home(self) -> Path:
        """The login user's home directory, as seen from outside."""
        return self.root / "home" / LOGIN

    def up(self, login: Path) -> None:
        """Start the host without waiting (see `wait_until_up`). The key `login` may log in as root."""
        self._connect_to_bridge()
        self._make_root(login)
        group = f"{self.work.name}-{self.name}"
        init = ("/sbin/init", "--show-status=no") if self.systemd else ("/usr/sbin/sshd", "-D")
        with cgroups() as top:
            (top / group).mkdir()
            starting = subprocess.Popen(
                [
                    *("sh", "-c", 'read go && exec "$@"', "host"),  # waits until it is in its cgroup
                    *("ip", "netns", "exec", self.name),
                    *("unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--propagation", "private"),
                    *("--fork", "--kill-child=KILL", "sh", str(INNER), str(self.root), self.name, *init),
                ],
                stdin=subprocess.PIPE,
                stdout=(self.folder / "console.log").open("wb"),
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            (top / group / "cgroup.procs").write_text(str(starting.pid))
        assert starting.stdin is not None
        starting.stdin.write(b"go\n")
        starting.stdin.close()
        self.process = starting

    def _connect_to_bridge(self) -> None:
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", f"v{self.number}", "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", f"v{self.number}", "master", BRIDGE, "up")
        run("ip", "-n", self.name, "link", "set", "lo", "up")
        run("ip", "-n", self.name, "addr", "add", f"{self.address}/{PREFIX_BITS}", "dev", "eth0")
        run("ip", "-n", self.name, "link", "set", "eth0", "up")

    def _make_root(self, login: Path) -> None:
        for part in ("upper", "work", "root"):
            (self.folder / part).mkdir(parents=True)
        layers = f"lowerdir={self.base},upperdir={self.folder / 'upper'},workdir={self.folder / 'work'}"
        run("mount", "-t", "overlay", "overlay", "-o", layers, str(self.root))
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/environment").write_text(f"SPORE_METADATA_URL={METADATA_URL}\n")
        (self.root / "etc/machine-id").write_text("")
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n{BACKUP_HOST}\n")
        if not self.has_sessions:
            run("sed", "-i", "/pam_systemd/d", str(self.root / "etc/pam.d/common-session"))
        (self.root / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
        (self.root / "root/.ssh/authorized_keys").write_text(login.with_suffix(".pub").read_text())
        key = self.root / "etc/ssh/ssh_host_ed25519_key"
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", str(key))

    def wait_until_up(self, login: Path) -> None:
        """Wait until sshd accepts the login and systemd has finished booting."""
        deadline = time.monotonic() + BOOT_SECONDS
        while True:
            try:
                self.ssh(login, "systemctl is-system-running --wait || true")
                return
            except HostFailedError as error:
                if time.monotonic() > deadline or (self.process is not None and self.process.poll() is not None):
                    console = (self.folder / "console.log").read_text(errors="replace")
                    raise HostFailedError(f"{self.name} did not start: {error}\n{console}") from None
                time.sleep(0.2)

    def ssh(self, login: Path, command: str, seconds: float = 120.0, user: str = "root") -> str:
        """Run a shell command on the host and return its standard output."""
        return run(*self._ssh_words(login, user), command, seconds=seconds, stdin=subprocess.DEVNULL)

    def spawn(self, login: Path, command: str, user: str) -> subprocess.Popen[bytes]:
        """Start a shell command on the host. Its standard input stays open."""
        return subprocess.Popen([*self._ssh_words(login, user), command], stdin=subprocess.PIPE)

    def _ssh_words(self, login: Path, user: str) -> list[str]:
        return ["ssh", "-i", str(login), *ssh_options(self.work), f"{user}@{self.address}"]

    def set_connected(self, is_connected: bool) -> None:
        """Attach the host to the network or detach it. Its processes keep running."""
        attachment = ("master", BRIDGE) if is_connected else ("nomaster",)
        run("ip", "link", "set", f"v{self.number}", *attachment)
        self.is_connected = is_connected

    def cut_off(self) -> None:
        """Kill all of the host's processes, as in a permanent power loss."""
        with cgroups() as top:
            (top / f"{self.work.name}-{self.name}" / "cgroup.kill").write_text("1")
        if self.process is not None:
            self.process.wait(timeout=30)


def ssh_options(work: Path) -> list[str]:
    options = ("StrictHostKeyChecking=no", f"UserKnownHostsFile={work / 'known_hosts'}", "LogLevel=ERROR")
    shared = ("ControlMaster=auto", f"ControlPath={work}/%C", "ControlPersist=60", "ConnectTimeout=5", "BatchMode=yes")
    return [word for option in (*options, *shared) for word in ("-o", option)]


def start(hosts: list[TestHost], login: Path) -> None:
    """Start all hosts and wait for them. The key `login` may log in as root and as the login user."""
    open_network()
    for host in hosts:
        host.up(login)
    for host in hosts:
        host.wait_until_up(login)
        host.ssh(login, CREATE_LOGIN)
