"""Real agents send every kind of alert to a webhook, also when the first sender is dead."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet, free_ports
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, running, written
from tests.support.clusters.guest_tokens import add_guest_with_old_certificate
from tests.support.clusters.rented import Machine, token_of
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT
from tests.support.programs.stub_trainer import PROJECT
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.webhooks import SECRET, Webhook, write_settings

pytestmark = pytest.mark.system

THRESHOLDS = """
not_continued_after: 2s
machine_lost_after: 3s
not_durable_after: 0s
not_saving_after: 10s
no_live_copy_after: 3s
holder_full_after: 2s
"""
# Saves under the step that the file `next` states, and exits with the code in `exit`. It ends with its directory.
TRAINER = """cd $0; while [ -d $0 ]; do
    if [ -e ../next ]; then
        step=$(cat ../next); rm ../next; mkdir ../new; head -c 2000 /dev/urandom >../new/model.bin
        echo '{"global_step": '$step'}' >../new/trainer_state.json; mv ../new checkpoint-$step
    fi
    if [ -e ../exit ]; then code=$(cat ../exit); rm ../exit; exit $code; fi
    sleep 0.2
done"""


@dataclass
class Cluster:
    fleet: LocalFleet
    webhook: Webhook
    folder: Path
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def start_run(self, node: str, name: str, step: int = 100) -> subprocess.Popen[bytes]:
        outputs = self.folder / name / "outputs"
        outputs.mkdir(parents=True, exist_ok=True)
        self.tell(name, "next", step)
        options = ["--name", name, "--dir", str(outputs), "--data-dir", str(self.fleet.nodes[node].folder)]
        command = ["--", "sh", "-c", TRAINER, str(outputs)]
        line = [sys.executable, "-m", "node.cli", "run", *options, *command]
        with (self.folder / name / "log").open("ab") as log:
            self.processes.append(LocalFleet.popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT))
        return self.processes[-1]

    def tell(self, run: str, what: str, number: int) -> None:
        (self.folder / run / "told").write_text(str(number))
        (self.folder / run / "told").rename(self.folder / run / what)

    def await_steps(self, **steps: int) -> None:
        def known() -> dict[str, int]:
            return {row["name"]: row["durable_step"] for row in self.fleet.ask("b", "runs")}

        self.fleet.until(lambda: steps.items() <= known().items(), f"{steps} are durable", GENEROUS_SECONDS)

    def hears(self, event: str, subject: str, status: str = "firing") -> dict[str, Any]:
        what = f"{event} of {subject} is {status}"
        found = self.fleet.until(lambda: self.webhook.about(event, subject, status), what, GENEROUS_SECONDS)
        return dict(found[0])


@contextmanager
def alerting(folder: Path) -> Iterator[Cluster]:
    hosts = {**HOSTS, "b": {**HOSTS["b"], "receive": {"npz": False}}}
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with Webhook() as webhook, running(hosts, env=env) as fleet:
        for node in fleet.nodes.values():
            write_settings(node.folder, f"to: {webhook.url}{THRESHOLDS}")
        cluster = Cluster(fleet, webhook, folder / "runs")
        try:
            yield cluster
        except BaseException as failure:
            failure.add_note("\n".join(["The webhook got:", *(each["text"] for each in webhook.received)]))
            failure.add_note("".join(log.read_text() for log in cluster.folder.glob("*/log")))
            raise
        finally:
            for process in cluster.processes:
                process.kill()
                process.wait()
            shutil.rmtree(cluster.folder, ignore_errors=True)


def first_sender_tests_retries_and_sends_once(cluster: Cluster) -> None:
    fleet, webhook = cluster.fleet, cluster.webhook
    webhook.refusals.append((404, {}))
    refused = fleet.spore("a", "doctor", "--test-alert", check=False)
    assert (refused.returncode, "status 404" in refused.stdout, SECRET in refused.stdout) == (1, True, False)
    assert "was delivered" in fleet.spore("a", "doctor", "--test-alert").stdout
    assert cluster.hears("test", "")["node"] == "a"
    fleet.until(lambda: len(fleet.ask("a", "alerts")["senders"]) == 3, "all nodes send")
    assert "alerts are sent by a, b, c" in fleet.spore("b", "doctor", check=False).stdout
    webhook.refusals.append((503, {}))
    cluster.start_run("b", "early")
    cluster.tell("early", "exit", 0)
    assert cluster.hears("run_finished", "early")["text"].startswith("spore (demo): early has finished on b")
    assert not webhook.refusals


def runs_of_a_guest_end_and_misbehave(cluster: Cluster) -> None:
    names = ("done", "broken", "evicted", "slow")
    processes = {name: cluster.start_run("guest", name) for name in names}
    cluster.await_steps(**dict.fromkeys(names, 100))
    cluster.tell("done", "exit", 0)
    cluster.tell("broken", "exit", 3)
    processes["evicted"].terminate()
    cluster.tell("slow", "next", 10)
    cluster.hears("run_finished", "done")
    assert "exit code 3; its newest durable checkpoint is step 100" in cluster.hears("run_failed", "broken")["text"]
    cluster.hears("run_not_continued", "evicted")
    cluster.hears("run_went_backwards", "slow")
    cluster.hears("run_not_saving", "slow")
    listed = {(row["event"], row["run"]) for row in cluster.fleet.ask("c", "alerts")["alerts"]}
    assert {("run_failed", "broken"), ("run_not_saving", "slow")} <= listed


def holders_fill_up(cluster: Cluster) -> None:
    for node in "bc":
        path = cluster.fleet.nodes[node].folder / HOSTS_FILE_NAME
        settings = json.loads(path.read_text())
        settings["sync_routing"]["max_bytes"] = 1_000
        path.write_text(json.dumps(settings))
        cluster.fleet.spore(node, "reload")
    cluster.hears("holder_full", "b")
    cluster.hears("holder_full", "c")
    cluster.tell("slow", "next", 200)
    assert "not becoming durable" in cluster.hears("run_not_durable", "slow")["text"]


@pytest.mark.main
def test_every_event_reaches_the_webhook_once_and_no_guest_learns_its_url(tmp_path: Path) -> None:
    with alerting(tmp_path) as cluster:
        fleet = cluster.fleet
        written(fleet, "a", "data/rare.npz", b"only a and c store this kind")
        first_sender_tests_retries_and_sends_once(cluster)
        fleet.until(lambda: len(fleet.where("b", "npz/data/rare.npz")["holders"]) == 2, "c has a copy")

        fleet.kill("a")
        add_guest_with_old_certificate(fleet, "guest")
        fleet.start("guest")
        assert cluster.hears("certificate_expiring", "guest")["node"] != "a"
        runs_of_a_guest_end_and_misbehave(cluster)
        holders_fill_up(cluster)

        # The guest reboots, and its run does not start again.
        for process in cluster.processes:
            process.kill()
        fleet.kill("guest")
        fleet.kill("c")
        cluster.hears("run_machine_lost", "slow")
        assert "npz/data/rare.npz" in cluster.hears("no_live_copy", "a")["message"]
        fleet.start("a", "guest")
        cluster.hears("no_live_copy", "a", "resolved")
        cluster.hears("certificate_expiring", "guest", "resolved")
        fleet.until(lambda: fleet.ask("b", "runs", name="slow")[0]["state"] == "interrupted", "b knows")
        assert not cluster.webhook.about("run_machine_lost", "slow", "resolved")

        assert len(cluster.webhook.about("run_finished", "early")) == 1
        answers = [fleet.ask("b", request) for request in ("alerts", "status", "config")]
        assert SECRET not in json.dumps(answers)
        files = [path for path in fleet.folder.rglob("*") if path.name != "alerts.yaml" and path.is_file()]
        assert [path for path in files if SECRET.encode() in read_if_present(path)] == []


def read_if_present(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


@pytest.mark.slow
def test_a_run_in_a_bucket_sends_its_own_alerts_before_it_exits(store: Store, tmp_path: Path) -> None:
    to = ("--to", f"{store.new_bucket()}/runs")
    with Webhook() as webhook:
        env = {**store.env, "SPORE_ALERT_TO": webhook.url}
        with Machine(tmp_path / "first", env) as machine:
            assert machine.spore("doctor", "--test-alert") == 0, machine.said()
            machine.start("solo", ["sh", "-c", "echo 1 >$0/state; echo saved; exec sleep 60", machine.outputs], *to)
            machine.heard("saved\\s")
            machine.give_notice(30)
            assert machine.wait() == 75, machine.said()
        with Machine(tmp_path / "second", env) as machine:
            webhook.refusals.append((503, {}))
            assert machine.run("solo", ["true"], *to) == 0, machine.said()
    assert [each["event"] for each in webhook.received] == ["test", "run_not_continued", "run_finished"]


def test_edited_files_are_named_and_only_a_run_that_starts_over_raises_an_alert(tmp_path: Path) -> None:
    write_folder(tmp_path / "code", PROJECT)
    with Webhook() as webhook, running({"keeper": {}}) as fleet, Machine(tmp_path / "disk") as machine:
        write_settings(fleet.nodes["keeper"].folder, f"to: {webhook.url}")
        machine.join(token_of(fleet), "rented")
        machine.env["SPORE_AUTO_RESUME"] = "1"
        train = ["env", "-C", tmp_path / "code", sys.executable, "train.py", machine.outputs]
        assert machine.run("run7", [*train, 6]) == 3
        (tmp_path / "code/reward.py").write_text("FIXED = True")
        assert machine.run("run7", [*train, 8]) == 3
        notice = "resumed a checkpoint from before the edits to reward.py; to start over, add --fresh"
        assert f"warning: run7 {notice}" in machine.said()
        assert notice in machine.said().splitlines()[-1]
        fleet.until(lambda: f"attempt 2 {notice}" in fleet.spore("keeper", "runs", "run7").stdout, "the edit is listed")
        fleet.until(lambda: webhook.about("run_failed", "run7"), "the keeper has read its alert settings")
        assert not webhook.about("run_went_backwards", "run7", "firing")

        assert machine.run("run7", [*train, 10, "another rate"], "--no-require-resume") == 3  # it has caught up at once
        alerts = fleet.until(lambda: webhook.about("run_went_backwards", "run7", "firing"), "the alert is sent")
        reasons = ("started over", "saved without reading the restored checkpoint")  # of `spore run`, and of its agent
        assert any(reason in alerts[0]["text"] for reason in reasons)
        fleet.until(lambda: "attempt 3 started over" in fleet.spore("keeper", "runs", "run7").stdout, "it is listed")
