"""The ways of starting spore on a virtual machine that the manual shows. Each gets the line of `spore invite`."""

import json
import os
import re
import shlex
import sys

from tests.stress.fleet.hosts import METADATA_URL, run, ssh_options
from tests.stress.shutdowns.machines import HOME_ADDRESS, ROUTE, Machines
from tests.support.paths import ROOT

DETACHED = ">>train.log 2>&1 </dev/null &"


def _token(line: str) -> str:
    return re.findall(r"spore1-[\w-]+", line)[0]


def _spot_script(machines: Machines, line: str) -> str:
    return f"env SPORE_TOKEN={_token(line)} SPORE_BUNDLE=bundle.tar.gz SPORE_USER={machines.user} sh spore-spot.sh"


def _install(machines: Machines) -> None:
    """Install the command as a package manager would, without one of spore's installers."""
    machines.as_root("tar -xf /srv/bundle.tar.gz -C /opt && ln -s /opt/bin/spore /usr/local/bin/")


# --- with `spore run`, whose arguments are `words` ---


def line_with_setsid(machines: Machines, line: str, words: str) -> None:
    machines.as_user(f"setsid {line} {words} {DETACHED}")


def line_in_a_terminal(machines: Machines, line: str, words: str) -> None:
    machines.as_user(f"sleep 900 2>&- | script -qfc {shlex.quote(f'{line} {words}')} train.log >/dev/null 2>&1 &")


def line_in_user_data(machines: Machines, line: str, words: str) -> None:
    machines.as_user_data(f"setsid setpriv --reuid {machines.user} {line} {words} {DETACHED}")


def spot_script_exec(machines: Machines, line: str, words: str) -> None:
    machines.as_user_data(f"{_spot_script(machines, line)} exec {words} {DETACHED}")


def run_with_a_token(machines: Machines, line: str, words: str) -> None:
    _install(machines)
    machines.as_user(f"SPORE_TOKEN={_token(line)} setsid spore {words} {DETACHED}")


def run_with_a_service(machines: Machines, line: str, words: str) -> None:
    service(machines, line)
    machines.as_user(f"setsid spore {words} {DETACHED}")


def run_to_a_volume(machines: Machines, _line: str, words: str) -> None:
    _install(machines)
    machines.as_root(f"install -d -o {machines.user} /mnt/runs")
    line = words.replace("run ", "run --to /mnt/runs --no-require-mount ", 1)
    machines.as_user(f"setsid spore {line} {DETACHED}")


# --- only the agent; each returns its data directory ---


def line_alone(machines: Machines, line: str) -> str:
    machines.as_user(line)
    return "~/.spore"


def join_and_start(machines: Machines, line: str) -> str:
    _install(machines)
    machines.as_user(f"spore join {_token(line)} --node gpu --start")
    return "~/.spore"


def service(machines: Machines, line: str) -> str:
    _install(machines)
    machines.as_user("install -D /etc/environment ~/.config/spore/environment")
    machines.as_user(f"spore join {_token(line)} --node gpu; spore service install")
    return "~/.spore"


def spot_script_in_user_data(machines: Machines, line: str) -> str:
    script = _spot_script(machines, line)
    machines.as_user_data(f"{script} start; {script} ready --wait")
    return "/var/lib/spore"


def spot_script_after_a_login(machines: Machines, line: str) -> str:
    script = _spot_script(machines, line)
    machines.as_user(f"{script} start; {script} ready --wait")
    return "/var/lib/spore" if machines.user == "root" else "~/.spore"


def ansible(machines: Machines, _line: str) -> str:
    """Install both machines."""
    key = str(machines.key)
    rental = {"provider": "nebius", "ephemeral": True}
    hosts = {
        "home": {"address": HOME_ADDRESS, "issuer": True, "ssh": {"user": "root", "key": key}},
        "gpu": {"address": machines.vm.address, **rental, "ssh": {"user": machines.user, "key": key}},
    }
    text = json.dumps({"cluster": "fleet", "sync_routing": {"min_copies": 1}, "hosts": hosts}, indent=1)
    (machines.vm.work / "distributed_hosts.yaml").write_text(text)
    run("ip", "route", "add", *ROUTE.split())
    play(machines, "site.yml")
    return "/var/lib/spore"


def play(machines: Machines, *words: str) -> None:
    work = machines.vm.work
    variables = {
        "spore_agent_bundle": str(machines.bundle),
        "spore_agent_environment": {"SPORE_METADATA_URL": METADATA_URL},
    }
    command = [sys.executable, "-m", "ansible", "playbook", "-i", str(work / "distributed_hosts.yaml")]
    env = {**os.environ, "HOME": str(work), "ANSIBLE_SSH_EXTRA_ARGS": shlex.join(ssh_options(work))}
    run(*command, "-e", json.dumps(variables), *words, seconds=800, cwd=ROOT / "deploy/ansible", env=env, input="")
