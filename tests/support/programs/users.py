"""Users' programs that run unchanged on several releases. Each takes a checkout, and returns the values that it saw.

A value must not depend on timing, so each program waits for a state before it observes that state.
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import yaml
from prometheus_client.parser import text_string_to_metric_families

from node.base.host.http_request import http_request
from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, running, stopped, written
from tests.support.clusters.recipes import validator
from tests.support.clusters.released import COMMIT, sources
from tests.support.clusters.versions import runs
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import STATE, saved
from tests.support.servers.prometheus import Sample, firing

Values = dict[str, Any]
RULES = "deploy/monitoring/spore-alerts.yml"
CLIENT = """
import json, os, spore
assert spore.__file__.startswith(os.getcwd())
try:
    print(json.dumps({expression}))
except spore.SporeError as error:
    print(json.dumps("raises " + error.code))
"""


def evaluate(code: Path, expression: str, **env: str) -> Any:
    """Evaluate an expression with a release's Python client."""
    command = [sys.executable, "-c", CLIENT.format(expression=expression)]
    return json.loads(subprocess.check_output(command, cwd=code / "client", env=os.environ | env))


# --- programs without an agent ---

HELM_REQUIRED = "image=s,runs.run7.image=t,runs.run7.tokenSecret=u,runs.run7.resources.limits.memory=1Gi"
HELM_RUNS = {
    "one thread": "{command: [train], env: {OMP_NUM_THREADS: 1}}",
    "one epoch": "{command: [train, --epochs, 1]}",
    "other numbers": "{command: [train, 1000000, 0.5, '1.0', true], env: {OMP_NUM_THREADS: 8}}",
    "no command": "{}",
}


def helm_user(code: Path, folder: Path) -> Values:
    """Render a run, and return the trainer's arguments and its number of threads, or the exit code."""
    values = {}
    for name, run in HELM_RUNS.items():
        (folder / "values.yaml").write_text(f"runs: {{run7: {run}}}")
        command = [validator("bin/helm"), "template", "spore", code / "deploy/helm/spore", "--kube-version", "1.29"]
        command += ["--values", folder / "values.yaml", "--set", HELM_REQUIRED]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        values[name] = done.returncode
        for job in (each for each in yaml.safe_load_all(done.stdout) if each["kind"] == "Job"):
            (trainer,) = job["spec"]["template"]["spec"]["containers"]
            threads = [each["value"] for each in trainer["env"] if each["name"] == "OMP_NUM_THREADS"]
            values[name] = trainer["args"] + threads
    return values


PLAIN = "CREATE TABLE games (moves); INSERT INTO games VALUES ('e4');"
GENERATED = "CREATE TABLE games (moves, kind AS (opening(moves))); INSERT INTO games VALUES ('e4');"
COLLATED = "CREATE TABLE games (moves COLLATE own PRIMARY KEY) WITHOUT ROWID; INSERT INTO games VALUES ('e4');"
MORE = "INSERT INTO games VALUES ('d4');"
DATABASE_PAIRS = {
    "equal": (PLAIN, PLAIN),
    "one more row": (PLAIN, PLAIN + MORE),
    "same rows in other bytes": (PLAIN, PLAIN + "VACUUM;"),
    "generated column": (GENERATED, GENERATED),
    "generated column and one more row": (GENERATED, GENERATED + MORE),
    "custom collation": (COLLATED, COLLATED),
}


def database_checker(code: Path, folder: Path) -> Values:
    """Compare pairs of databases."""
    values = {}
    for name, scripts in DATABASE_PAIRS.items():
        paths = [str(folder / f"{name} {side}.db") for side in ("source", "copy")]
        for path, script in zip(paths, scripts, strict=True):
            with closing(sqlite3.connect(path)) as database:
                database.create_function("opening", 1, len, deterministic=True)
                database.create_collation("own", lambda first, second: len(first) - len(second))
                database.executescript(script)
        values[name] = evaluate(code, f"bool(spore.compare(*{paths}))")
    return values


ROUTING_LABELS = ("severity", "cluster", "node", "role", "domain", "ephemeral", "job", "instance")
# For each code: the gauges of the node that has the problem.
FAULTS: Mapping[str, list[Sample]] = {
    "task_stopped": [Sample("spore_not_running", {}, 1)],
    "at_risk": [Sample("spore_at_risk_oldest_seconds", {}, 1_000)],
    "holder_full": [Sample("spore_accepting", {}, 0), Sample("spore_draining", {}, 0)],
    "file_unreadable": [Sample("spore_unreadable_paths", {}, 1)],
    "not_delivered": [Sample("spore_undelivered_seconds", {"name": "model/a.pt", "code": "conflict"}, 300)],
    "drained": [Sample("spore_draining", {}, 1)],
    "certificate_expiring": [Sample("spore_certificate_seconds", {}, 86_400)],
    "node_down": [],
}


def target_of(node: str) -> dict[str, str]:
    """Return the labels that the generated scrape configuration gives to a node's samples."""
    labels = {"cluster": "fleet", "node": node, "role": f"role of {node}", "domain": f"domain of {node}"}
    return labels | {"ephemeral": "false", "job": f"spore/{node}", "instance": f"{node}:7946"}


def alert_router(code: Path, folder: Path) -> Values:
    """Give each fault to a node of its own, and return the labels by which Alertmanager routes each alert."""
    observer = target_of("observer")
    samples = [Sample("spore_members_known", observer, 9), Sample("spore_members_alive", observer, 8)]
    for node, gauges in {"observer": [], **FAULTS}.items():
        is_up = node != "node_down"
        samples.append(Sample("up", target_of(node), is_up))
        samples += [gauge._replace(labels={**gauge.labels, **target_of(node)}) for gauge in gauges]
        if is_up:
            samples.append(Sample("spore_well", target_of(node), 0))
        if node in FAULTS:
            samples.append(Sample("spore_problem", observer | {"code": node, "about": node, "severity": "error"}, 1))
    alerts = firing(code / RULES, samples)
    values: Values = {"files": [(each["name"], each["code"]) for each in alerts if "name" in each]}
    for alert in alerts:
        routed = {label: alert[label] for label in ROUTING_LABELS if label in alert}
        assert values.setdefault(alert["alertname"], routed) == routed
    return values


# --- programs with agents ---

KINDS = {
    "save": {"paths": ["saves/**"], "roles": ["training"]},
    "rollouts": {"paths": ["rollouts/**"], "roles": ["training"]},
    "precious": {"paths": ["precious/**"], "min_copies": 3},
}
SHARDS = ("config.json", "model_rank0.pt", "model_rank1.pt", "optimizer_rank0.pt", "optimizer_rank1.pt")


@dataclass(frozen=True)
class Installation:
    """A cluster that is used through the commands and the Python client in `code`."""

    code: Path
    fleet: LocalFleet

    def spore(self, node: str, *words: object) -> subprocess.CompletedProcess[str]:
        command = self.fleet.command(node, *map(str, words))
        return subprocess.run(command, cwd=self.code, capture_output=True, text=True, check=False)

    def fields(self, node: str, words: list[object], *names: str) -> list[Any]:
        """Return a command's exit code, and these fields of its JSON if it has succeeded."""
        done = self.spore(node, *words, "--json")
        return [done.returncode] if done.returncode else [0, *(json.loads(done.stdout)[name] for name in names)]

    def download(self, node: str, target: Path, *words: str) -> tuple[int, object]:
        return self.spore(node, "get", *words, "-o", target).returncode, contents(target)

    def evaluate(self, node: str, expression: str) -> Any:
        return evaluate(self.code, expression, SPORE_DIR=str(self.fleet.nodes[node].folder))


def contents(path: Path) -> object:
    if path.is_dir():
        return sorted(os.listdir(path))
    return "one file" if path.exists() else None


@contextmanager
def installed(code: Path, agents: Path | None = None, **changes: Mapping[str, Any]) -> Iterator[Installation]:
    """Start the trainers a and b and the player c. `changes` adds hosts, or settings of these.

    The agents run the code in `agents`, by default that of the commands.
    """
    agents = agents or code
    hosts: dict[str, Any] = {"a": {"role": "training"}, "b": {"role": "training"}, "c": {"role": "selfplay"}}
    hosts = {name: {"provider": name, **hosts.get(name, {}), **changes.get(name, {})} for name in {**hosts, **changes}}
    with running(hosts, {"kinds": KINDS}, prefix=("env", "-C", str(agents))) as fleet:
        assert {runs(fleet, node) for node in hosts} == {agents}
        yield Installation(code, fleet)


def trainer(code: Path, folder: Path, agents: Path | None = None) -> Values:
    """Store models, saves and rollouts, and read them on another node."""
    with installed(code, agents) as user:
        return _use_model(user, folder) | _use_saves(user, folder) | _use_rollouts(user, folder)


def _use_model(user: Installation, folder: Path) -> Values:
    name = "model/best.pth"
    (folder / "best.pth").write_bytes(STATE)
    put = ["put", folder / "best.pth", "--kind", "model", "--wait", 2, "--timeout", GENEROUS_SECONDS]
    values: Values = {"put": user.spore("a", *put).returncode}
    durable(user.fleet, "b", name)
    values["where"] = user.fields("b", ["where", name], "name", "size", "origin", "durable")
    values["get"] = user.fields("b", ["get", name, "-o", folder / "got"], "name", "size")
    values["read"] = user.evaluate("b", f"spore.read({name!r}).hex()") == STATE.hex()
    values["get of a missing name"] = user.spore("b", "get", "model/none.pth", "-o", folder / "none").returncode
    values["wait for too many copies"] = user.spore("a", "wait", name, "--copies", 5, "--timeout", 1).returncode
    values["rm"] = user.spore("a", "rm", name).returncode
    values["where after rm"] = user.evaluate("a", f"spore.where({name!r}).name")
    return values


def _use_saves(user: Installation, folder: Path) -> Values:
    for step in (100, 200):
        files = {shard: saved([shard, step]) for shard in SHARDS} | {"config.json": b"%d" % step}
        write_folder(folder / "saving", files)
        (user.fleet.nodes["a"].root / "saves").mkdir(exist_ok=True)
        (folder / "saving").rename(user.fleet.nodes["a"].root / f"saves/step_{step}")
        for shard, content in files.items():
            holds(user.fleet, "b", f"saves/step_{step}/{shard}", content)
    name = "save/saves/step_200"
    wait = ["wait", name, "--copies", 1, "--timeout", GENEROUS_SECONDS]
    fetch = f"spore.get(spore.newest('save/*'), {str(folder / 'python')!r}).name"
    return {
        "wait for a save": user.fields("a", wait, "name", "durable"),
        "spore.wait for a save": user.evaluate("a", f"spore.wait({name!r}, 1, timeout={GENEROUS_SECONDS}) > 0"),
        "get --newest": user.download("b", folder / "newest", "--newest", "save/*"),
        "get --newest of directories": user.download("b", folder / "directories", "--newest", "save/saves/step_*/"),
        "get --newest of the settings": user.download("b", folder / "settings", "--newest", "save/*.json"),
        "get of a save": user.download("b", folder / "named", name),
        "get of a prefix": user.download("b", folder / "prefix", f"{name}/"),
        "get of a shard": user.download("b", folder / "shard", f"{name}/model_rank0.pt"),
        "spore.newest": (user.evaluate("b", fetch).startswith(name), contents(folder / "python")),
        "names of the saves": user.evaluate("b", "len(spore.ls('save/*'))"),
        "where of a save": user.spore("b", "where", name).returncode,
    }


def _use_rollouts(user: Installation, folder: Path) -> Values:
    fleet = user.fleet
    with stopped(fleet, "b", "c"):  # neither has the other's file yet
        for node in "bc":
            write_folder(fleet.nodes[node].root / "rollouts/step_1", {f"{node}.jsonl": f'"{node}"\n'.encode()})
    fleet.until(lambda: len(fleet.rows("a", "ls", glob="rollouts/*")) > 1, "both are stored", GENEROUS_SECONDS)
    for row in fleet.rows("a", "ls", glob="rollouts/*"):
        durable(fleet, "a", row["name"])
    user.spore("a", "get", "rollouts/rollouts/step_1/", "-o", folder / "rollouts")
    return {"rollouts of two hosts": len(os.listdir(folder / "rollouts"))}


def operator(code: Path, folder: Path) -> Values:
    """Check the cluster's health beside a stray file, and after it has lost a player and a rental."""
    (port,) = free_ports(1)
    with installed(code, a={"metrics_port": port}, rental={"ephemeral": True}) as user:
        values = _check_stray_file(user)
        _lose_player_and_rental(user.fleet)
        members = json.loads(user.spore("a", "status", "--json").stdout)["members"]
        values["doctor without a player"] = user.spore("a", "doctor").returncode
        text = http_request(HTTPConnection("127.0.0.1", port, GENEROUS_SECONDS), "GET", "/metrics", 1 << 20).body
    scraped = [sample for family in text_string_to_metric_families(text.decode()) for sample in family.samples]
    gauges = {sample.name: sample.value for sample in scraped}
    (folder / "rules.yml").write_bytes(sources(COMMIT, RULES)[RULES])
    alerts = firing(folder / "rules.yml", [Sample(s.name, s.labels | target_of("a"), s.value) for s in scraped])
    return values | {
        "alive": (members["alive"], gauges["spore_members_alive"]),
        "down and known": (members["down"], gauges["spore_members_known"]),
        "absent and expected": (members["absent"], gauges["spore_members_expected"]),
        "alerts by the rules of the release": sorted(alert["alertname"] for alert in alerts),
    }


def _check_stray_file(user: Installation) -> Values:
    fleet = user.fleet
    fleet.until(lambda: not user.spore("a", "doctor").returncode, "the cluster is healthy", GENEROUS_SECONDS)
    written(fleet, "c", "nohup.out", b"playing\n")
    fleet.until(lambda: fleet.ask("c", "status")["unprotected"]["files"], "c has found it", GENEROUS_SECONDS)

    def is_reported() -> bool:
        problems = fleet.ask("a", "status")["problems"]
        return any(problem["code"] == "files_unprotected" for problem in problems)

    fleet.until(is_reported, "a has heard of it", GENEROUS_SECONDS)
    return {
        "doctor beside a stray file": user.spore("a", "doctor").returncode,
        "safe with a stray file": user.spore("c", "safe", "--timeout", 10).returncode,
    }


def _lose_player_and_rental(fleet: LocalFleet) -> None:
    """The rental's last file is at risk, because it needs the player too. Both trainers have it."""

    def rental() -> dict[str, Any]:
        return next(peer for peer in fleet.ask("a", "peers") if peer["node"] == "rental")

    fleet.terminate("c")
    written(fleet, "rental", "precious/game", b"e4")
    fleet.ask("rental", "flush", deadline_seconds=1)
    fleet.until(
        lambda: (fleet.where("a", "precious/precious/game") or {}).get("copies") == 3, "copies", GENEROUS_SECONDS
    )
    fleet.until(lambda: rental()["at_risk_artifacts"], "the rental has reported the file", GENEROUS_SECONDS)
    fleet.kill("rental")
    fleet.until(lambda: fleet.ask("a", "status")["members"]["alive"] == 2, "both are down", GENEROUS_SECONDS)
