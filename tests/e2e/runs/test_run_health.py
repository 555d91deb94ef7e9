"""Tests that real agents say how a run is doing: on its own machine, and on the members."""

import json
import re
import sys
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import free_ports
from node.cli.views.summary import health_lines
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.rented import KEEPERS, Machine, token_of

pytestmark = pytest.mark.processes

# Saves as many bytes as the file `outputs.N` says, or exits with the code in `outputs.exit`.
TRAINER = """
import json, os, pathlib, shutil, sys, time
out, step = pathlib.Path(sys.argv[1]), 1
print("started", flush=True)
while not (end := out.with_suffix(".exit")).exists():
    if (order := out.with_suffix(f".{step}")).exists() and order.read_text():
        shutil.rmtree(out / f"checkpoint-{step - 1}", ignore_errors=True)
        (folder := out / f"checkpoint-{step}").mkdir()
        (folder / "model.bin").write_bytes(os.urandom(int(order.read_text())))
        (folder / "trainer_state.json").write_text(json.dumps({"global_step": step}))
        step += 1
    time.sleep(0.02)
sys.exit(3)
"""


@pytest.mark.main
def test_every_command_shows_that_the_saves_of_a_guest_are_refused_and_then_its_recovery(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with running({**KEEPERS, "keeper-2": {"provider": "two", "metrics_port": port}}) as fleet:

        def shown(*words: str) -> str:
            return fleet.spore("keeper-2", *words, check=False).stdout

        def listed(**wanted: Any) -> None:
            def matches() -> bool:
                return any(wanted.items() <= row.items() for row in fleet.ask("keeper-2", "runs"))

            fleet.until(matches, f"the run has {wanted}", GENEROUS_SECONDS)

        scope = ("token", "--guest", "--write", "run7/*", "--quota", "4MiB")
        token = fleet.until(lambda: fleet.spore("keeper-1", *scope, check=False).stdout, "there is a token").strip()
        with Machine(tmp_path / "disk").join(token, "gpu1") as guest:
            script = guest.disk / "train.py"
            script.write_text(TRAINER)
            guest.start("run7", [sys.executable, script, guest.outputs, "--api-key", "s3cr3t", "\x1b[2J<b>"])
            guest.heard("started")
            guest.outputs.with_suffix(".1").write_text("1000")
            listed(step=1, durable_step=1, protection="protected")
            assert "saves_do_not_fit" not in shown("doctor")

            guest.outputs.with_suffix(".2").write_text(str(5 << 20))
            listed(step=2, durable_step=1)
            assert "watch/run7" in shown("risk", "--cluster")
            guest.heard(r"warning: run7 is at risk \(the newest durable save is step 1, .*quota")
            listed(step=2, durable_step=1, protection="at_risk", why_code="limit_exceeded")
            assert re.search(r"run7 +2 +1 .* running, at risk.*\nrun7: .*quota", shown("runs"))
            assert re.search(r"watch/run7 .*quota", shown("risk", "--cluster"))
            assert "run7 is at risk" in shown("status")
            assert "run7 is at risk" in "\n".join(health_lines(fleet.nodes["keeper-2"].folder))
            fleet.until(lambda: "saves_do_not_fit" in shown("status"), "the guest's report", GENEROUS_SECONDS)
            found = [each for each in json.loads(shown("doctor", "--json"))["findings"] if each["check"] == "runs"]
            assert [each["level"] for each in found] == ["problem", "problem"]
            assert "the guest's quota is 4.0 MiB" in found[1]["message"]
            with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
                metrics = response.read().decode()
            assert 'spore_run_at_risk{run="run7"} 1.0' in metrics
            assert 'spore_run_durable_step{run="run7"} 1.0' in metrics

            guest.outputs.with_suffix(".3").write_text("1000")
            guest.heard("run7 is protected again")
            fleet.until(lambda: "saves_do_not_fit" not in shown("status"), "the saves fit", GENEROUS_SECONDS)
            guest.outputs.with_suffix(".exit").touch()
            assert guest.wait() == 3
            listed(state="failed", durable_step=3, attention="")
            attempts = shown("runs", "run7")
            assert re.search(r"\n +1 +gpu1 .* 0 to 3 +failed +3 ", attempts), attempts
            assert "--api-key *** '?[2J<b>'" in attempts
            assert fleet.spore("keeper-2", "runs", "run8", check=False).returncode == 1


@pytest.mark.slow
def test_a_run_says_at_its_first_save_that_the_default_limit_is_too_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(local_fleet.ROUTING, "bandwidth_limit")
    with running(KEEPERS) as fleet, Machine(tmp_path / "disk") as machine:
        machine.join(token_of(fleet), "gpu1").outputs.with_suffix(".1").write_text(str(200 * 10**6))
        machine.start("run7", [sys.executable, "-c", TRAINER, machine.outputs])
        advice = machine.heard(r"warning: a save of .* at the default limit of 20 MB/s.*`spore (limit none[^`]*)`")
        assert machine.spore(*advice[1].split()) == 0
        machine.outputs.with_suffix(".exit").touch()
        assert machine.wait() == 3
