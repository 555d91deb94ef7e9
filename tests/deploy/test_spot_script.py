"""Tests the spot bootstrap script with a fake `spore`: names, port mappings, signals, restarts and locking.

deploy/test_spot_bootstrap.py tests the script on a minimal machine.
"""

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters.agents import tool
from tests.support.paths import ROOT
from tests.support.servers.metadata_servers import AwsService, serving

pytestmark = pytest.mark.system

SCRIPT = ROOT / "deploy" / "spot" / "spore-spot.sh"
PATIENCE_SECONDS = 90.0  # reached only on a failure
STAND_IN = """#!/bin/sh
# Notes what it is asked and told; `agent` lives until TERM, or ends at once with the code or signal in the file `ends`.
echo "$@" >>"{notes}/calls"
if [ "$1" = join ]; then
    mkdir -p "$3/identity"
    while [ -e "{notes}/slow" ]; do sleep 0.05; done
    [ ! -s "{notes}/refusals" ] || {{ head -n 1 "{notes}/refusals" >&2; sed -i 1d "{notes}/refusals"; exit 1; }}
    cat >"{notes}/token"
    touch "$3/identity/node.pem"
    exit 0
fi
[ "$1" != safe ] || exit 1
[ "$1" != status ] || {{ cat "{notes}/status" 2>/dev/null; exec test -e "{notes}/ready"; }}
env | grep ^SPORE_ | sort >"{notes}/environment"
trap 'echo TERM >>"{notes}/signals"; exit 7' TERM
trap 'echo USR1 >>"{notes}/signals"' USR1
trap 'echo HUP >>"{notes}/signals"' HUP
if [ -s "{notes}/ends" ]; then
    how=$(head -n 1 "{notes}/ends")
    sed -i 1d "{notes}/ends"
    case "$how" in SIG*) kill -"${{how#SIG}}" $$ ;; *) exit "$how" ;; esac
fi
touch "$2/agent.sock"
echo ready >>"{notes}/ready"
while :; do sleep 0.05 & wait $!; done
"""


class Machine:
    """A directory with the fake `spore` installed, in which the script runs."""

    def __init__(self, folder: Path, shell: tuple[str, ...] = ("sh",)) -> None:
        self.notes, self.shell = folder / "notes", shell
        self.directory, prefix = folder / "node", folder / "prefix"
        self.notes.mkdir()
        (prefix / "current" / "bin").mkdir(parents=True)
        stand_in = prefix / "current" / "bin" / "spore"
        stand_in.write_text(STAND_IN.format(notes=self.notes))
        stand_in.chmod(0o755)
        kept = {key: value for key, value in os.environ.items() if not key.startswith(("SPORE_", "VAST_", "RUNPOD_"))}
        self.env = {**kept, "SPORE_DIR": str(self.directory), "SPORE_PREFIX": str(prefix), "SPORE_TOKEN": "spore1-x"}
        self.running: list[subprocess.Popen[bytes]] = []

    def call(self, *words: str, **env: str) -> subprocess.CompletedProcess[str]:
        command = [*self.shell, str(SCRIPT), *words]
        return subprocess.run(
            command, env={**self.env, **env}, capture_output=True, text=True, check=False, timeout=PATIENCE_SECONDS
        )

    def run(self, **env: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen([*self.shell, str(SCRIPT), "run"], env={**self.env, **env}, start_new_session=True)
        self.running.append(process)
        self.until("ready")
        return process

    def read(self, name: str) -> list[str]:
        path = self.notes / name
        return path.read_text().splitlines() if path.exists() else []

    def until(self, name: str, *wanted: str, count: int = 1) -> None:
        """Wait until the file `name` contains the wanted lines and has at least `count` lines."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not (set(wanted) <= set(self.read(name)) and len(self.read(name)) >= count):
            assert time.monotonic() < deadline, f"{name} has {self.read(name)}"
            time.sleep(0.02)

    def end(self) -> None:
        self.call("stop")
        for process in self.running:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.fixture(params=["sh", "busybox"])
def machine(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Machine]:
    """Yield a machine for the system's sh, and one for BusyBox's sh if it is installed."""
    if request.param == "busybox" and shutil.which("busybox") is None:
        pytest.skip("busybox is not installed")
    made = Machine(tmp_path, ("busybox", "sh") if request.param == "busybox" else ("sh",))
    yield made
    made.end()


@pytest.mark.main
def test_the_script_joins_once_and_passes_no_secret_to_the_agent(machine: Machine) -> None:
    machine.run(SPORE_NODE="spot-1")
    assert machine.read("calls") == [f"join - {machine.directory} --node spot-1", f"agent {machine.directory}"]
    assert machine.read("token") == ["spore1-x"]
    assert not any("SPORE_TOKEN" in line for line in machine.read("environment"))


@pytest.mark.parametrize(
    ("env", "name"),
    [
        ({"VAST_CONTAINERLABEL": "C.12345"}, "vast-12345"),
        ({"RUNPOD_POD_ID": "AbC_9"}, "runpod-abc_9"),
        ({"RUNPOD_POD_ID": "x" * 80}, "runpod-" + "x" * 56),
        ({"RUNPOD_POD_ID": "straße!"}, "runpod-stra--e"),
    ],
)
def test_node_names_are_derived_from_the_providers_machine_name(tmp_path: Path, env: dict[str, str], name: str) -> None:
    machine = Machine(tmp_path)
    machine.run(**env)
    assert machine.read("calls")[0].endswith(f"--node {name}")
    machine.end()


@pytest.mark.parametrize(
    ("env", "advertised"),
    [
        ({"VAST_TCP_PORT_7946": "40001", "PUBLIC_IPADDR": "203.0.113.7"}, "203.0.113.7:40001"),
        ({"VAST_TCP_PORT_8000": "40002", "PUBLIC_IPADDR": "203.0.113.7", "SPORE_PORT": "8000"}, "203.0.113.7:40002"),
        ({"RUNPOD_TCP_PORT_7946": "40003", "RUNPOD_PUBLIC_IP": "203.0.113.8"}, "203.0.113.8:40003"),
        ({"SPORE_ADVERTISE": "gpu.example.com:1", "VAST_TCP_PORT_7946": "2"}, "gpu.example.com:1"),
        ({"VAST_TCP_PORT_22": "40001", "PUBLIC_IPADDR": "203.0.113.7"}, None),
    ],
)
def test_the_mapped_address_and_port_are_advertised(
    tmp_path: Path, env: dict[str, str], advertised: str | None
) -> None:
    machine = Machine(tmp_path)
    machine.run(**env)
    told = dict(line.split("=", 1) for line in machine.read("environment"))
    assert told.get("SPORE_ADVERTISE") == advertised
    assert told.get("SPORE_LISTEN") == ("0.0.0.0:8000" if "SPORE_PORT" in env else None)
    machine.end()


def test_the_metadata_service_is_asked_for_the_public_address_only_on_request(tmp_path: Path) -> None:
    tool("curl")
    service = AwsService()
    service.put("/latest/meta-data/public-ipv4", "203.0.113.9")
    with serving(service) as url:
        machine = Machine(tmp_path)
        facts = {"SPORE_METADATA_URL": url, "SPORE_PROVIDER": "aws"}
        machine.run(**facts)
        assert service.asked == []
        machine.end()
        (machine.notes / "ready").unlink()
        machine.run(**facts, SPORE_PUBLIC="1")
        assert "SPORE_ADVERTISE=203.0.113.9:7946" in machine.read("environment")
        machine.end()


@pytest.mark.main
def test_signals_are_forwarded_to_the_agent_and_its_exit_code_is_returned(machine: Machine) -> None:
    process = machine.run()
    process.send_signal(signal.SIGUSR1)
    machine.until("signals", "USR1")
    process.send_signal(signal.SIGHUP)
    machine.until("signals", "HUP")
    assert process.poll() is None
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE_SECONDS) == 7
    assert machine.read("signals")[-1] == "TERM"


@pytest.mark.main
def test_the_script_asks_whether_the_machine_is_safe_and_returns_the_result(machine: Machine) -> None:
    assert machine.call("safe", "--deadline", "4").returncode == 1
    assert machine.read("calls")[-1] == f"safe --dir {machine.directory} --deadline 4"


@pytest.mark.parametrize("how", ["1", "SIGKILL"])
def test_an_agent_that_exits_or_is_killed_is_restarted(machine: Machine, how: str) -> None:
    (machine.notes / "ends").write_text(how)
    machine.run()
    assert machine.read("calls").count(f"agent {machine.directory}") == 2


def test_the_root_is_created_and_passed_to_the_join(machine: Machine, tmp_path: Path) -> None:
    root = tmp_path / "our project"
    machine.run(SPORE_ROOT=str(root))
    assert root.is_dir()
    assert machine.read("calls")[0].endswith(f"--root {root}")


def test_a_misconfigured_agent_is_not_restarted(machine: Machine) -> None:
    (machine.notes / "ends").write_text("2")
    done = machine.call("run")
    assert done.returncode == 2
    assert "cannot run as it is configured" in done.stderr


def test_a_rejected_join_is_retried(machine: Machine) -> None:
    (machine.notes / "refusals").write_text("once\n")
    machine.run()
    assert len([line for line in machine.read("calls") if line.startswith("join")]) == 2


def test_the_hostname_is_left_to_the_join_which_makes_it_unique(machine: Machine) -> None:
    machine.run()
    assert machine.read("calls")[0] == f"join - {machine.directory}"


@pytest.mark.parametrize("chosen", ["", "runpod-7"])
def test_only_a_derived_name_changes_if_a_former_rental_has_it(machine: Machine, chosen: str) -> None:
    (machine.notes / "refusals").write_text("the name runpod-7 belongs to a member: choose another [conflict]\n")
    machine.run(RUNPOD_POD_ID="7", SPORE_NODE=chosen)
    name = machine.read("calls")[1].split()[-1]
    assert name == chosen if chosen else name.startswith("runpod-7-")


def test_only_one_instance_runs_however_often_the_script_is_started(machine: Machine) -> None:
    assert machine.call("status").returncode == 3
    assert "started" in machine.call("start").stdout
    machine.until("ready")
    assert "already running" in machine.call("start").stdout
    assert machine.call("status").returncode == 0
    assert machine.call("run").returncode == 2
    assert machine.call("stop").stdout == "stopped\n"
    assert machine.read("signals") == ["TERM"]
    assert machine.call("status").returncode == 3
    assert len(machine.read("ready")) == 1


def test_a_reused_pid_is_not_mistaken_for_the_script(machine: Machine) -> None:
    machine.directory.mkdir()
    (machine.directory / "spot.pid").write_text(f"{os.getpid()}\n")
    assert machine.call("status").returncode == 3


@pytest.mark.parametrize("command", ["run", "start"])
def test_without_a_token_the_script_says_what_to_do(machine: Machine, command: str) -> None:
    done = machine.call(command, SPORE_TOKEN="")
    assert done.returncode == 2
    assert "SPORE_TOKEN is not set; make one with `spore token --guest" in done.stderr


def test_spore_is_never_installed_by_name_from_a_public_index(tmp_path: Path) -> None:
    """The owner of that name on the index would get the token. Machine images set PIP_INDEX_URL to public mirrors."""
    machine = Machine(tmp_path)
    shutil.rmtree(tmp_path / "prefix")
    done = machine.call("run", PIP_INDEX_URL=(tmp_path / "mirror").as_uri(), PIP_NO_INDEX="1")
    assert done.returncode == 2
    assert "SPORE_BUNDLE is not set; name a bundle" in done.stderr


def test_start_and_ready_name_the_cause_of_a_failed_installation(machine: Machine, tmp_path: Path) -> None:
    started = machine.call("start", SPORE_PREFIX=str(tmp_path / "new"), SPORE_BUNDLE="absent.tar.gz")
    for done in (started, machine.call("ready", "--wait")):
        assert done.returncode == 2
        assert "absent.tar.gz does not exist" in done.stderr
    assert machine.call("start").returncode == 0
    assert machine.call("ready", "--wait").returncode == 0


def test_ready_waits_for_a_node_that_is_starting(machine: Machine) -> None:
    assert machine.call("ready").returncode == 3
    (machine.notes / "slow").touch()
    machine.call("start")
    assert machine.call("ready", "--wait", "1").returncode == 1
    assert machine.call("ready").returncode == 1
    assert "usage" in machine.call("ready", "--wait", "soon").stderr
    (machine.notes / "slow").unlink()
    assert machine.call("ready", "--wait").returncode == 0


@pytest.mark.parametrize("machine", ["sh"], indirect=True)
@pytest.mark.parametrize(
    ("note", "line", "cause"),
    [
        ("ends", "2", "cannot run as it is configured"),
        ("ends", "1", "times in a row"),
        pytest.param("refusals", "expired [token_invalid]", "could not join: expired", marks=pytest.mark.soak),
    ],
)
def test_ready_stops_waiting_after_a_failure(machine: Machine, note: str, line: str, cause: str) -> None:
    (machine.notes / note).write_text(f"{line}\n" * 20)
    machine.call("start")
    done = machine.call("ready", "--wait")
    assert done.returncode == 2
    assert cause in done.stderr


@pytest.mark.parametrize(
    ("refusal", "is_expired", "calls"),
    [
        ("", False, "join agent"),
        ("no answer [issuer_unavailable]", False, "join agent"),
        ("no answer [issuer_unavailable]", True, "join agent join agent"),
    ],
)
def test_a_later_boot_applies_the_token_and_waits_for_an_issuer_only_if_it_must(
    machine: Machine, refusal: str, is_expired: bool, calls: str
) -> None:
    (machine.directory / "identity").mkdir(parents=True)
    (machine.directory / "identity/node.pem").touch()
    (machine.notes / "refusals").write_text(refusal)
    (machine.notes / "ends").write_text("2" * is_expired)
    machine.run()
    lines = {"join": f"join - {machine.directory}", "agent": f"agent {machine.directory}"}
    assert machine.read("calls") == [lines[call] for call in calls.split()]
    assert not any("spore1-x" in line for line in machine.read("environment"))


@pytest.mark.parametrize(
    ("shut_out", "connecting", "exit_code"), [("", "", 0), ("", "no member", 1), ("it was revoked", "no member", 2)]
)
def test_ready_needs_a_session(machine: Machine, shut_out: str, connecting: str, exit_code: int) -> None:
    (machine.notes / "status").write_text(json.dumps({"shut_out": shut_out, "connecting": connecting}, indent=2))
    machine.run()
    done = machine.call("ready", "--wait", "1")
    assert done.returncode == exit_code
    assert done.stderr.strip().endswith(shut_out or connecting)


def test_the_key_of_a_failed_join_does_not_count_as_an_identity(machine: Machine) -> None:
    (machine.directory / "identity").mkdir(parents=True)
    machine.run()
    assert machine.read("token") == ["spore1-x"]


def test_only_the_data_directory_is_private_and_not_its_new_parent(machine: Machine) -> None:
    machine.env["SPORE_DIR"] = str(machine.directory / "spore")
    machine.run()
    assert (machine.directory / "spore").stat().st_mode & 0o777 == 0o700
    assert machine.directory.stat().st_mode == machine.notes.stat().st_mode


def test_an_unknown_account_is_refused(machine: Machine) -> None:
    done = machine.call("start", SPORE_USER="no-such-user")
    assert done.returncode == 2
    assert "no such account" in done.stderr


@pytest.mark.main
@pytest.mark.parametrize("name", ["spot/spore-spot.sh", "spot/slurm.sbatch", "helm/spore/files/holder.sh"])
def test_the_scripts_pass_shellcheck(name: str) -> None:
    done = subprocess.run([tool("shellcheck"), ROOT / "deploy" / name], capture_output=True, text=True, check=False)
    assert done.stdout == ""
