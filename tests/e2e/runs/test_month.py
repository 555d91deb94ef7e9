"""A month in the spot guide's set-up: one home, rented guests, and the commands of docs/guides/experiments.md.

Every alert that is due arrives once, no other does, and no command complains while all is well. All timings and
thresholds have their defaults.
"""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from node.cli.demo.local_fleet import free_ports
from tests.docs.pages import read
from tests.support.clusters.bare_machines import add_bundle
from tests.support.clusters.manual_user import COMPLAINT, Command, Machine, User, until
from tests.support.servers.webhooks import Webhook

pytestmark = [pytest.mark.processes, pytest.mark.soak]

GUIDE = re.findall(r"^\w+\$ (.*)", read("guides/experiments.md"), re.MULTILINE)
SAVE_BYTES = 1 << 20
BUG = "1 / (400 - step)"
TRAINER = f"""
import argparse, json, os, pathlib, time, zipfile
parser = argparse.ArgumentParser()
parser.add_argument("out", type=pathlib.Path)
parser.add_argument("--lr", default="0.1")
parser.add_argument("--steps", type=int, default=200)
options = parser.parse_args()
start = 0
if checkpoint := os.environ.get("SPORE_RESUME_FROM"):
    saved = zipfile.ZipFile(checkpoint)
    saved.read("weights")
    start = int(saved.read("step"))
for step in range(start + 100, options.steps + 1, 100):
    loss = {BUG}
    with open(options.out / "metrics.jsonl", "a") as metrics:
        print(json.dumps(dict(step=step, loss=loss)), file=metrics)
    with zipfile.ZipFile(options.out / f"step-{{step}}.pt", "w") as save:
        save.writestr("weights", os.urandom({SAVE_BYTES}))
        save.writestr("step", str(step))
    (options.out / f"step-{{step - 100}}.pt").unlink(missing_ok=True)
    print("trained to", step, flush=True)
    while (pathlib.Path.home() / f"pause-{{step}}").exists():
        time.sleep(0.05)
"""


@pytest.fixture
def user() -> Iterator[User]:
    with TemporaryDirectory() as name, Webhook() as webhook, closing(User(Path(name).resolve(), webhook)) as made:
        yield made


def guide(words: str) -> str:
    """Return the guide's first command with these words."""
    return next(command for command in GUIDE if words in command)


def invite(user: User) -> None:
    printed = user.home.type(guide("spore invite"))
    user.line = next(line for line in printed.splitlines() if line.startswith("env "))


def runs(user: User) -> dict[str, dict[str, object]]:
    return {run["name"]: run for run in user.home.ask("spore runs")}


def assert_all_is_well(user: User, *rented: Machine) -> None:
    until(user.has_due_alerts, "the alerts arrive")
    for machine in (user.home, *rented):
        commands = [machine.start(f"spore {name}") for name in ("status", "doctor", "risk", "runs", "du")]
        for command in commands:
            command.finish()
    for machine in rented:
        machine.type("spore safe")
    assert user.has_due_alerts()


def wait_for_curve(user: User, run: str, last_step: int) -> None:
    """Wait until the followed directory has each step of a run exactly once."""
    path = user.home.disk / "results" / run / "metrics.jsonl"
    steps = [str(step) for step in range(100, last_step + 1, 100)]
    until(lambda: path.exists() and re.findall(r'"step": (\d+)', path.read_text()) == steps, f"the curve of {run}")


def train_until(user: User, gpu: Machine, step: int) -> Command:
    """Start an attempt of the fork, which pauses after this step, and wait until home has that save."""
    (gpu.disk / f"pause-{step}").touch()
    attempt = gpu.start(guide("--name exp-long"))
    wait_for_curve(user, "exp-long", step)
    until(lambda: runs(user)["exp-long"]["durable_step"] == step, "the save is durable")
    assert not COMPLAINT.search(attempt.output()), attempt.output()
    return attempt


def set_up_home(user: User) -> None:
    home = user.home
    (home.project / "train.py").write_text(TRAINER)
    home.type(f"spore init --node home --address 127.0.0.1:{home.port} --limit none --start")
    home.type("spore config set max_disk_usage_percent 99")  # the test's disk may be nearly full
    home.type("spore config set min_free_disk_percent 1")
    home.type(f"(umask 077; echo 'to: {user.webhook.url}' > ~/.spore/alerts.yaml)")
    home.type("spore doctor --test-alert")
    user.expect_alert("test", "")
    home.type("spore watch ~/project --name code")
    add_bundle(home.disk / ".spore")
    invite(user)
    assert_all_is_well(user)


def sweep(user: User, gpu: Machine) -> Command:
    """Run the sweep, and return the command that follows all runs at home."""
    assert "exp-lr0.1 finished, and its files are safe" in gpu.type(guide("for lr in"))
    follower = user.home.start(guide("--follow"))
    for run in ("exp-lr0.1", "exp-lr0.2"):
        user.expect_alert("run_finished", run)
        wait_for_curve(user, run, 200)
    assert_all_is_well(user, gpu)
    return follower


def fail_and_fix_the_code(user: User, gpu: Machine) -> None:
    gpu.type(guide("--name exp-big"), exit_code=1)
    user.expect_alert("run_failed", "exp-big")
    until(user.has_due_alerts, "the failure is reported")
    logs = user.home.start(guide("spore logs"))
    assert logs.process.wait() == 0
    assert "ZeroDivisionError" in logs.output()

    user.skip_to(user.day + 1, gpu)
    (user.home.project / "train.py").write_text(TRAINER.replace(BUG, "1 / step"))
    until(lambda: len(user.home.ask("spore restore code --list")) > 1, "home has stored the fix")
    assert "resumed from step-300.pt" in gpu.type(guide("--newest-inputs"))
    user.expect_alert("run_failed", "exp-big", "resolved")
    user.expect_alert("run_finished", "exp-big")
    wait_for_curve(user, "exp-big", 500)
    assert_all_is_well(user, gpu)


def replace_the_expired_invitation(user: User, gpu: Machine) -> None:
    assert "token" in gpu.type("LINE", exit_code=1).lower()
    invite(user)
    gpu.type("LINE")


def fork_and_lose_the_machine(user: User, gpu: Machine) -> None:
    def is_reported() -> bool:
        user.clock.advance(3)  # after a longer jump, the agent would conclude that it was suspended
        user.home.wake()
        return user.has_due_alerts()

    gpu.type(guide("LINE restore"))
    attempt = train_until(user, gpu, 300)
    until(lambda: "exp-long resumed from step-200.pt" in attempt.output(), "the fork has resumed")
    assert_all_is_well(user)
    gpu.destroy()
    user.expect_alert("run_machine_lost", "exp-long")
    until(is_reported, "the lost machine is reported")


def continue_while_home_reboots(user: User, gpu: Machine) -> None:
    attempt = train_until(user, gpu, 400)
    user.expect_alert("run_machine_lost", "exp-long", "resolved")
    assert_all_is_well(user)
    user.home.power_off()
    user.home.type("spore start")
    user.home.start(guide("--follow"))
    (gpu.disk / "pause-400").unlink()
    assert "resumed from step-300.pt" in attempt.finish()
    user.expect_alert("run_finished", "exp-long")
    wait_for_curve(user, "exp-long", 600)
    assert_all_is_well(user, gpu)


def move_home(user: User) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    user.home.type(f"spore config set hosts.home.address {address}")
    user.home.env["SPORE_LISTEN"] = address
    user.home.type("spore restart")
    invite(user)


def extend_the_sweep(user: User, gpu: Machine) -> None:
    printed = gpu.type(guide("for lr in").replace("0.1 0.2", "0.1 0.2 0.3"))
    assert printed.count("trained to 200") == 1
    user.expect_alert("run_finished", "exp-lr0.3")
    wait_for_curve(user, "exp-lr0.3", 200)
    assert_all_is_well(user, gpu)


def clean_up(user: User) -> None:
    assert re.search(r"run +current +history +trash +total", user.home.type(guide("spore du")))
    user.home.type(guide("--history"))
    user.home.type(guide("--finished"))
    assert runs(user).keys() == {"exp-big", "exp-long", "exp-lr0.3"}
    saves = user.home.ask("spore restore exp-long --list")
    assert {save["step"] for save in saves} == {600}
    assert_all_is_well(user)


def test_a_month_with_one_home_and_guests(user: User) -> None:
    set_up_home(user)
    first = user.rent("gpu-1")
    follower = sweep(user, first)

    user.skip_to(5, first)  # the running guest must renew its certificate, which lasts seven days
    fail_and_fix_the_code(user, first)
    user.skip_to(8, first)
    assert_all_is_well(user, first)
    first.power_off()

    user.skip_to(12)
    second = user.rent("gpu-2")
    replace_the_expired_invitation(user, second)
    fork_and_lose_the_machine(user, second)
    assert not COMPLAINT.search(follower.output())
    user.skip_to(14)
    third = user.rent("gpu-3")
    continue_while_home_reboots(user, third)
    third.destroy()

    user.skip_to(24)
    move_home(user)
    extend_the_sweep(user, first)  # its certificate has expired, and it knows only the old address
    first.destroy()

    user.skip_to(31)
    clean_up(user)
    user.skip_to(33)  # the fork's original can no longer be undeleted
    assert_all_is_well(user)
    user.home.type(guide("restore exp-long"))
    assert (user.home.disk / "model/step-600.pt").stat().st_size > SAVE_BYTES
    assert not list(user.home.disk.rglob(".spore-aside"))
    assert set(GUIDE) <= {text for _, text, _ in user.history}
