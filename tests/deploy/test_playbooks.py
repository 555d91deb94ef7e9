"""The collection and its playbooks, with ordinary inventories, on hosts without systemd. tests/stress/fleet covers
systemd.

All hosts share one throw-away overlay of this system, without a network. Each has its own prefix and data directory.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.system

BIN = Path(sys.executable).parent
UNREACHABLE = 4  # the exit code of ansible-playbook
HOSTS = """
cluster: fleet
sync_routing: {min_free_bytes: 1}
hosts:
  alpha: {address: 127.0.0.1:7951, issuer: true}
  beta: {address: 127.0.0.2:7952}
  gamma: {address: 127.0.0.3:7953}
  rental: {address: 127.0.0.4:7954, ephemeral: true}
"""
# A host is absent if it uses SSH, because nothing listens.
INVENTORY = """
[spore]
rental ansible_host=127.0.0.4
second ansible_host=127.0.0.2
alpha ansible_host=127.0.0.1
third ansible_host=127.0.0.1 spore_node=gamma
[spore:vars]
ansible_connection={{ 'ssh' if inventory_hostname in absent else 'local' }}
ansible_python_interpreter=/usr/bin/python3
ansible_pipelining=true
spore_hosts_file=hosts.yaml
spore_agent_bundle=/srv/spore-one.tar.gz
spore_agent_prefix=/srv/opt/{{ inventory_hostname }}
spore_agent_dir=/srv/{{ inventory_hostname }}
"""
OVERLAY = """
ip link set lo up
mount -t tmpfs tmpfs "$1"
cd "$1"
mkdir upper work top
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay top
mount --rbind /dev top/dev
mount -t proc proc top/proc
mount -t tmpfs tmpfs top/run
echo ready
read -r _
"""
# The releases are links to this checkout, so that no bundle has to be built.
SET_UP = f"""
chmod a+x ~root
useradd --create-home --shell /bin/bash --gid users trainer
useradd --gid users neighbour
for release in one two; do
  printf $release >release && tar --create --gzip --file spore-$release.tar.gz release && rm release
  for host in alpha second third rental; do
    place=opt/$host/releases/$release
    {sys.executable} -m venv --without-pip $place
    echo "$SEARCHED" | tr : '\\n' >"$(echo $place/lib/*/site-packages)/checkout.pth"
    sed "1c#!/srv/$place/bin/python" {BIN}/spore >$place/bin/spore
    chmod +x $place/bin/spore
    touch $place/requirements.txt
  done
done
"""


def run(*command: object, cwd: Path, code: int = 0, **variables: str) -> str:
    environment = os.environ | {"ANSIBLE_HOME": str(cwd / "ansible"), "LC_ALL": "C.UTF-8"} | variables
    words = list(map(str, command))
    done = subprocess.run(words, cwd=cwd, env=environment, input="", capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout[-5_000:] + done.stderr[-2_000:]
    return done.stdout


def install_collection(work: Path, source: str) -> Path:
    """Install the collection from a copy of the checkout that also has an operator's secret."""
    checkout = work / "checkout"
    for name in run("git", "ls-files", "-co", "--exclude-standard", ":!tests", ":!docs", cwd=ROOT).splitlines():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, checkout / name, follow_symlinks=False)
    (checkout / "deploy/ansible/group_vars").mkdir(exist_ok=True)
    (checkout / "deploy/ansible/group_vars/all.yml").write_text("secret: 1\n")
    if source == "git":
        run("sh", "-ec", "git init; git add .; git -c user.name=a -c user.email=a@example.com commit -ma", cwd=checkout)
        wanted = f"git+file://{checkout}"
    else:
        run(BIN / "ansible-galaxy", "collection", "build", checkout, cwd=work)
        version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
        wanted = f"spore-fleet-{version}.tar.gz"
    run(BIN / "ansible-galaxy", "collection", "install", "--offline", wanted, cwd=work)
    shutil.rmtree(checkout)
    return work / "ansible/collections/ansible_collections/spore/fleet"


@pytest.mark.parametrize("source", ["file", pytest.param("git", marks=pytest.mark.soak)])
def test_the_installed_collection_needs_no_checkout(tmp_path: Path, source: str) -> None:
    collection = install_collection(tmp_path, source)
    assert (collection / "roles/spore_agent/files/spore-spot.sh").is_file()
    assert not (collection / "playbooks/group_vars").exists()
    (tmp_path / "hosts.yaml").write_text(HOSTS)
    # Without `site`, Python ignores the `.pth` file through which it would find the checkout.
    packages = os.pathsep.join(path for path in sys.path if path.endswith("site-packages"))
    command = [
        sys.executable,
        "-S",
        "-m",
        "ansible",
        "playbook",
        "-i",
        "hosts.yaml",
        "spore.fleet.site",
        "--list-hosts",
    ]
    assert "rental" in run(
        *command, cwd=tmp_path, PYTHONPATH=packages, ANSIBLE_INVENTORY_ENABLED="spore.fleet.spore_hosts"
    )


@dataclass
class Machine:
    work: Path
    pid: int
    inventory: str = "inventory.ini"

    def shell(self, script: str, code: int = 0, user: str = "root") -> str:
        spaces = f"/proc/{self.pid}/ns"
        enter = ["nsenter", f"--mount={spaces}/mnt", f"--net={spaces}/net", f"--pid={spaces}/pid_for_children"]
        command = [*enter, "chroot", f"--userspec={user}", self.work / "overlay/top", "sh", "-ec", f"cd /srv\n{script}"]
        return run(*command, cwd=self.work, code=code, SUDO_USER="trainer", SEARCHED=os.pathsep.join(sys.path))

    def write(self, name: str, text: str) -> None:
        self.shell(f"printf %s {shlex.quote(text)} >{name}")

    def play(self, words: str, absent: str = "rental", code: int = 0, refusal: str = "") -> str:
        """Run a playbook. A task must fail exactly if `refusal` is given; the code for absent hosts would hide that."""
        output = self.shell(f"{BIN}/ansible-playbook -i {self.inventory} -e absent={absent} {words}", code)
        assert refusal in output, output[-5_000:]
        assert ("FAILED!" in output) == bool(refusal), output[-5_000:]
        return output

    def status(self, host: str, user: str = "root") -> dict:
        return json.loads(self.shell(f"opt/{host}/current/bin/spore status --json --dir {host}", user=user))


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    install_collection(tmp_path, "file")
    (tmp_path / "overlay").mkdir()
    command = ["unshare", "-nmpf", "--kill-child", "sh", "-ec", OVERLAY, "sh", tmp_path / "overlay"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        machine = Machine(tmp_path, process.pid)
        machine.shell(SET_UP)
        machine.write("hosts.yaml", HOSTS)
        machine.write("inventory.ini", INVENTORY)
        machine.write("mine.yml", "- {hosts: all, become: true, gather_facts: false, roles: [spore.fleet.spore_agent]}")
        yield machine


@pytest.mark.root
@pytest.mark.soak
def test_an_operators_playbook_gives_the_login_user_private_agents(machine: Machine) -> None:
    accounts = machine.shell("cat /etc/passwd /etc/group")
    machine.play("mine.yml", absent="alpha", code=UNREACHABLE, refusal="cannot join")
    assert "catches them up: rental, third" in machine.play("mine.yml", absent="rental,third", code=UNREACHABLE)
    assert machine.status("second", user="trainer")["node"] == "beta"
    machine.shell("test -w second/agent.sock", code=1, user="neighbour")
    machine.play("spore.fleet.site")
    assert machine.status("third", user="trainer")["members"]["alive"] == 3
    assert machine.shell("cat /etc/passwd /etc/group") == accounts


@pytest.mark.root
@pytest.mark.soak
def test_an_issuer_without_its_members_creates_a_cluster_only_if_told_to(machine: Machine) -> None:
    machine.shell(f"{BIN}/ansible-inventory -i inventory.ini --list --export --yaml --output hosts.yml")
    machine.inventory = "hosts.yml"
    members = "second,third,rental"
    machine.shell("mkdir host_vars")
    for host in members.split(","):  # in a delegated task, `inventory_hostname` is not the delegate
        machine.write(f"host_vars/{host}.yml", "ansible_connection: ssh")
    machine.play("mine.yml", absent=members, code=UNREACHABLE, refusal="may belong to a cluster")
    machine.play("mine.yml --limit alpha", absent=members, code=2, refusal="may belong to a cluster")
    machine.shell("test ! -e alpha/identity")
    machine.play("mine.yml -e spore_agent_new_cluster=true", absent=members, code=UNREACHABLE)
    assert machine.status("alpha")["node"] == "alpha"


@pytest.mark.root
@pytest.mark.soak
def test_a_limited_run_adds_hosts_while_one_of_two_issuers_is_absent(machine: Machine) -> None:
    machine.play("spore.fleet.site --limit alpha,second")
    machine.write("hosts.yaml", HOSTS.replace("7952}", "7952, issuer: true}"))
    machine.shell("mkdir host_vars")
    machine.write("host_vars/second.yml", "ansible_connection: ssh")
    machine.write("host_vars/alpha.yml", "{spore_agent_prefix: /srv/opt/alpha, spore_agent_dir: /srv/alpha}")
    machine.play("spore.fleet.site --limit third,rental", absent="second")
    assert machine.status("third")["healthy"]
    machine.shell("cmp hosts.yaml alpha/distributed_hosts.yaml")  # an issuer outside the limit has published it
    machine.play("spore.fleet.rotate --limit alpha -e authority=true", code=2, refusal="second must take part")
    machine.play("spore.fleet.rollback --limit alpha", code=2, refusal="not every host has a previous release")


@pytest.mark.root
@pytest.mark.soak
def test_an_installation_keeps_its_account_until_it_is_switched(machine: Machine) -> None:
    site = "spore.fleet.site --limit alpha,second"
    machine.play(f"{site} -e spore_agent_user=spore")
    machine.shell("usermod -aG spore neighbour")
    machine.shell("mkdir alpha/files/games", user="neighbour")
    machine.play(f"{site} --tags configure")
    assert machine.shell("stat -c %U alpha/agent.sock") == "spore\n"
    key = machine.shell("cat second/identity/node.key")
    output = machine.play(f"{site} --tags configure -e spore_agent_user=trainer")
    assert output.index("Wait until the agent is healthy") < output.rindex("Stop the agent without systemd")
    assert machine.shell("find alpha second ! -user trainer") == "alpha/files/games\n"
    assert machine.shell("cat second/identity/node.key") == key
    machine.shell("test -w second/agent.sock", code=1, user="neighbour")
    assert machine.status("second", user="trainer")["healthy"]
    machine.shell("mv alpha/identity lost")
    machine.play("spore.fleet.site --limit alpha", code=2, refusal="second belongs to a cluster")


@pytest.mark.root
@pytest.mark.soak
def test_a_later_run_catches_up_a_host_that_missed_an_upgrade_or_a_rollback(machine: Machine) -> None:
    machine.play("spore.fleet.site", absent="third", code=UNREACHABLE)
    upgrade = "spore.fleet.upgrade -e spore_agent_bundle=/srv/spore-two.tar.gz"
    for playbook, before, after in ((upgrade, "one", "two"), ("spore.fleet.rollback", "two", "one")):
        assert "third has no agent yet" in machine.play(playbook)
        assert [machine.status(host)["release"] for host in ("alpha", "second", "rental")] == [after, after, before]
        machine.play(playbook, absent="third", code=UNREACHABLE)
        assert {machine.status(host)["release"] for host in ("alpha", "second", "rental")} == {after}


@pytest.mark.root
@pytest.mark.soak
def test_no_playbook_changes_a_host_while_a_release_from_before_0_9_0_is_involved(machine: Machine) -> None:
    machine.write("opt/second/releases/one/bin/spore", "#!/bin/sh\necho spore, version 0.8.0\n")
    for host in ("alpha", "second"):
        machine.shell(f"mkdir -p {host}/identity && ln -s releases/one opt/{host}/current")
    listing = "find opt/alpha opt/second alpha second -maxdepth 2 -printf '%p %l\\n' | sort"
    before = machine.shell(listing)
    options = "--limit alpha,second -e spore_agent_bundle=/srv/spore-two.tar.gz"
    for playbook in ("site", "upgrade"):
        machine.play(f"spore.fleet.{playbook} {options}", code=2, refusal="Go through 0.9.0")
    assert machine.shell(listing) == before

    for host in ("alpha", "second"):
        machine.shell(f"cd opt/{host} && mv current previous && ln -s releases/two current")
    before = machine.shell(listing)
    machine.play(f"spore.fleet.rollback {options}", code=2, refusal="Go through 0.9.0")
    assert machine.shell(listing) == before


@pytest.mark.root
@pytest.mark.soak
def test_maintenance_stops_only_for_the_hosts_that_it_needs(machine: Machine) -> None:
    machine.play("spore.fleet.site")
    machine.write("hosts.yaml", HOSTS + "# edited\n")
    machine.play("spore.fleet.site --tags configure", absent="rental,alpha", code=UNREACHABLE)
    machine.shell("grep edited third/distributed_hosts.yaml")
    machine.play("spore.fleet.status")
    assert "may be stopped" not in machine.play("spore.fleet.drain --limit rental", code=UNREACHABLE)
    machine.play("spore.fleet.remove -e node=rental", code=2, refusal="cannot be drained")
    machine.play("spore.fleet.rotate", absent="alpha", code=UNREACHABLE, refusal="no issuer answers")
    rotate = "spore.fleet.rotate -e authority=true"
    machine.play(rotate, absent="third", code=UNREACHABLE, refusal="third must take part")
    authority = machine.shell("cat third/identity/ca.pem")
    machine.play(rotate)
    assert machine.shell("cat third/identity/ca.pem") != authority
    machine.play("spore.fleet.remove -e node=third -e spore_agent_copies_left=1")
    machine.shell("test ! -e third/identity")
    machine.play("spore.fleet.drain --limit second -e stop=true -e spore_agent_copies_left=1")
    machine.play("spore.fleet.remove -e node=second -e lost=true", absent="rental,second")
