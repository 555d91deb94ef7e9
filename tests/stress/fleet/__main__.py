"""`python -m tests.stress.fleet short|upgrade|full|up`: test the Ansible deployment on containers with systemd and
sshd.

- `short` installs a self-play fleet, on which the login user then plays and trains.
- `upgrade` installs that fleet with the last release, and upgrades it while the user's programs run.
- `full` runs the other commands of docs/guides/deployment.md on five hosts and two spares.
- `up` installs five hosts and keeps them until it is interrupted.

Needs root, mmdebstrap, and network access to build the base root and the bundle.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.stress.fleet import base, enclosure
from tests.stress.fleet.control_machine import LOGS, ControlMachine, build_released
from tests.stress.fleet.fleet import Fleet
from tests.stress.fleet.forms import FORMS, MACHINES
from tests.stress.fleet.hosts import TestHost, run, start
from tests.tools.built_bundle import built_bundle

NEEDED = ("mmdebstrap", "unshare", "ip", "mount", "ssh", "ssh-keygen", "apt-config")
RELEASED = "SPORE_FLEET_RELEASED"  # the last release and its bundle, for the sandbox, which has no network
BUNDLE = "SPORE_FLEET_BUNDLE"  # the bundle with Python; set it to test one that is already built
WORK_BYTES = 12 << 30  # tmpfs limit; `upgrade` takes about 5 GB, and the agents use only 70% of a disk


def missing() -> str:
    """Return why test hosts cannot be created on this machine, or "" if they can."""
    if os.geteuid() != 0:
        return "it needs root to create namespaces and mounts"
    absent = [tool for tool in NEEDED if shutil.which(tool) is None]
    if absent:
        return f"it needs {', '.join(absent)}: install them (tests/setup/system.sh does on Debian and Ubuntu)"
    probe = ["unshare", "--mount", "--net", "--pid", "--fork", "mount", "-t", "cgroup2", "cgroup2", "/mnt"]
    if subprocess.run(probe, capture_output=True, check=False).returncode != 0:
        return "root cannot create namespaces and mounts here (is this a container?): run it on a real machine"
    return ""


def main() -> int:
    form = sys.argv[1] if len(sys.argv) > 1 else "full"
    work = enclosure.work_folder()
    if work is not None:
        return enclosed(form, work)
    if problem := missing():
        print(f"the fleet test cannot run: {problem}")
        return 1
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="spore-released-") as released:
        with ThreadPoolExecutor(1) as beside:
            building = beside.submit(base.root)
            os.environ[BUNDLE] = os.environ.get(BUNDLE) or str(built_bundle())
            if FORMS[form].needs_released:
                build_released(Path(released))
            building.result()
        print(f"base root and bundle: {time.monotonic() - began:.0f} s", flush=True)
        os.environ[RELEASED] = released
        code = enclosure.reenter([form], Path(tempfile.gettempdir()))
    print(f"the fleet test ({form}) took {time.monotonic() - began:.0f} s: {'failed' if code else 'passed'}")
    return code


def create_fleet(name: str, work: Path) -> Fleet:
    """Start a form's machines. Their disks are on tmpfs, because they need not outlive the run."""
    form = FORMS[name]
    run("mount", "-t", "tmpfs", "-o", f"size={WORK_BYTES}", "fleet", str(work))
    control = ControlMachine(work, Path(os.environ[RELEASED]), Path(os.environ[BUNDLE]), LOGS / name)
    hosts = [
        TestHost(host, MACHINES.index(host) + 1, work, base.root(), host in form.with_systemd)
        for host in (*form.hosts, *form.spare)
    ]
    start(hosts, control.key)
    return Fleet(control, hosts[: len(form.hosts)], hosts[len(form.hosts) :])


def enclosed(form: str, work: Path) -> int:
    """Run the test inside the sandbox."""
    began = time.monotonic()
    fleet = create_fleet(form, work)
    for step in FORMS[form].steps:
        print(f"== at {time.monotonic() - began:.0f} s: {step.__name__.replace('_', ' ')}", flush=True)
        try:
            step(fleet)
        except BaseException:
            print(fleet.journals())
            raise
    if form == "up":
        print("to enter: nsenter --mount --net --pid --target $(pgrep --newest --full 'tests.stress.fleet up') bash")
        print(f"and there: ssh -i {fleet.control.key} root@{fleet.hosts[0].address}; cd {fleet.control.playbooks}")
        sys.stdout.flush()
        signal.pause()
    return 0


if __name__ == "__main__":
    sys.exit(main())
