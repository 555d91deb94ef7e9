"""A home, and a virtual machine with systemd that really shuts down. This module runs inside the fleet test's sandbox.

Stand-ins have the ordering of the real units: the network, Tailscale, and cloud-init's stage for user data.
"""

import shlex
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from tests.stress.fleet import base, enclosure
from tests.stress.fleet.hosts import METADATA_URL, TestHost, run, start
from tests.support.paths import ROOT

PATIENCE_SECONDS = 300.0  # reached only on a failure
HOME_ADDRESS = "100.64.0.1"  # the machine has no route to it, except the one that a case adds
ROUTE = f"{HOME_ADDRESS} via 10.0.0.1"
LOGIND = "org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager"
DROP_IN = "etc/systemd/logind.conf.d/00-spore.conf"
ONESHOT = "[Service]\nType=oneshot\nRemainAfterExit=yes\n"
UNITS = {
    "uplink": f"[Unit]\nWants=network.target\nBefore=network.target\n{ONESHOT}ExecStop=ip link set eth0 down",
    "tailscaled": f"{ONESHOT}ExecStart=ip route add {ROUTE}\nExecStop=ip route del {ROUTE}",
    "cloud-final": f"[Unit]\nAfter=network.target\n{ONESHOT}KillMode=process\nEnvironmentFile=/etc/environment\n"
    "WorkingDirectory=/srv\nExecStart=sh -e /srv/user-data",
}
# Arguments: a directory, and the seconds between SIGTERM and the last save.
PROGRAM = """
import os, signal, sys, time, zipfile
def save(name):
    os.makedirs(sys.argv[1], exist_ok=True)
    with zipfile.ZipFile("saving", "w") as file:
        file.writestr("archive/data.pkl", os.urandom(1_000_000))
    os.rename("saving", f"{sys.argv[1]}/{name}")
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
save("step-1.pt")
signal.sigwait([signal.SIGTERM])
time.sleep(float(sys.argv[2]))
save("step-2.pt")
"""


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.5)


class Machines:
    """`user` is the account that works on the virtual machine, in /srv."""

    def __init__(self, bundle: Path, user: str, provider: str) -> None:
        work = enclosure.work_folder()
        assert work is not None, "a test must never shut down a machine outside the sandbox"
        run("mount", "-t", "tmpfs", "-o", "size=8g", "shutdowns", str(work))
        self.bundle = bundle
        self.user = user
        self.key = work / "key"
        self.home = TestHost("home", 1, work, base.root(), systemd=False)
        self.vm = TestHost("gpu", 2, work, base.root(), has_sessions=True)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key))
        environment = f"SPORE_METADATA_URL={METADATA_URL}\nSPORE_PROVIDER={provider}\n"
        start([self.home, self.vm], self.key)
        for path in ("etc/environment", "etc/spore/environment"):
            self.write(path, environment)
        for name, text in UNITS.items():
            self.write(f"etc/systemd/system/{name}.service", f"{text}\n")
        self.write("srv/program.py", PROGRAM)
        shutil.copy(ROOT / "deploy/spot/spore-spot.sh", self.vm.root / "srv")
        shutil.copy(bundle, self.vm.root / "srv/bundle.tar.gz")
        self.as_root(f"chown -R {user}: /srv && systemctl daemon-reload && systemctl start uplink")
        self.at_home(f"ip addr add {HOME_ADDRESS}/32 dev lo")

    def start_home(self) -> None:
        data = self.home.root / "root/.spore"
        (data / "bundles").mkdir(parents=True)
        shutil.copy(self.bundle, data / "bundles")
        shutil.copy(self.key, self.home.root / "root/.ssh/id_ed25519")
        (self.home.root / "root/.ssh/config").write_text("StrictHostKeyChecking accept-new\n")
        hosts = f"cluster: fleet\nhosts:\n  home: {{address: {HOME_ADDRESS}, issuer: true}}\n"
        (data / "distributed_hosts.yaml").write_text(hosts)
        self.at_home("tar -xf .spore/bundles/* -C /opt && ln -s /opt/bin/spore /usr/local/bin/")
        self.at_home("spore init --node home --start")

    def write(self, path: str, text: str) -> None:
        (self.vm.root / path).parent.mkdir(exist_ok=True)
        (self.vm.root / path).write_text(text)

    def at_home(self, command: str) -> str:
        return self.home.ssh(self.key, command, PATIENCE_SECONDS).strip()

    def as_root(self, command: str) -> str:
        return self.vm.ssh(self.key, command, PATIENCE_SECONDS)

    def as_user(self, command: str) -> str:
        line = f"set -a; . /etc/environment; set +a; cd /srv; {command}"
        return self.vm.ssh(self.key, f"sh -lec {shlex.quote(line)} 2>&1", PATIENCE_SECONDS, self.user)

    def as_user_data(self, script: str) -> None:
        self.write("srv/user-data", script)
        self.as_root("systemctl start cloud-final")

    def shut_down(self, command: str) -> None:
        """Run a command that shuts down, after checking that it reaches the systemd that this test has booted."""
        identity = (self.vm.root / "etc/machine-id").read_text().strip()
        check = f'[ "$(cat /run/systemd/container /etc/machine-id | xargs)" = "spore {identity}" ]'
        self.as_root(f"{check} && systemd-run --on-active=0.2 --timer-property=AccuracySec=1ms {command}")

    def is_off(self) -> bool:
        assert self.vm.process is not None
        return self.vm.process.poll() is not None

    def logs(self) -> str:
        """Return the machine's journal and spore's log files, also after it has shut down."""
        root = self.vm.root
        patterns = ("srv/*.log", "root/.spore/agent.log", "home/*/.spore/[as]*t.log", "var/lib/spore/spot.log")
        files = [path.read_text(errors="replace") for pattern in patterns for path in root.glob(pattern)]
        return "\n".join([run("journalctl", "-o", "cat", "-D", str(root / "var/log/journal")), *files])
