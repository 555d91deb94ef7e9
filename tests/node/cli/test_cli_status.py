"""The output of `status`, `peers`, `risk` and `rm --expire`, against a fake agent."""

import json
import time
from typing import Any

import pytest

from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, printed, spore  # noqa: F401 - fixtures

DISK = {"used_percent": 68.0, "cap_percent": 70.0, "accepting": True, "max_bytes": 5 << 30, "excess_bytes": 0}
DISK |= {"by_inodes": False, "only_copy_cap_percent": 70.0}
DISK["trouble"] = ""
BYTES = {"held_bytes": 3 << 30, "own_bytes": 1 << 20, "other_bytes": 2 << 40}


def told(agent: Agent, **more: Any) -> str:
    """Return the output of `spore status` when the agent's response has these extra fields."""
    usual = agent.api.status

    async def status(cluster: bool) -> dict[str, Any]:
        return await usual(cluster) | more

    agent.api.status = status  # type: ignore[method-assign]
    return spore("status").stdout


def test_status_separates_spore_disk_usage_from_other_files(agent: Agent) -> None:
    shown = told(agent, disk={**DISK, **BYTES, "plain_bytes": 2 << 30, "trash_bytes": 4 << 30})
    assert "2.0 GiB of plain files" in shown
    assert "4.0 GiB of trash" in shown
    assert "3.0 GiB of replicas (at most 5.0 GiB), 1.0 MiB of own artifacts, 2.0 TiB of other files" in shown


def test_status_shows_shared_root_peers(agent: Agent) -> None:
    assert "root     shared with node-b" in told(agent, store={"mates": ["node-b"]})


def test_status_shows_each_problem_with_its_remedy(agent: Agent) -> None:
    problem = {"code": "drained", "severity": "warning", "message": "b is drained", "remedy": "x", "remedy_node": "b"}
    assert "warning  b is drained [drained]\n         -> run `x` on b" in told(agent, problems=[problem])


@pytest.mark.parametrize(
    ("last", "runner", "words"),
    [
        (None, "node-b", ["nothing was copied yet", "node-b runs the backup that is due"]),
        ({"state": "done"}, None, ["node-a copied 4 artifacts, 10 B ", "next in 59 min"]),
        ({"state": "done", "left": 2}, None, [" ago; 2 could not be copied; "]),
        ({"state": "running"}, "node-a", ["node-a has copied 4 artifacts, 10 B so far"]),
        (
            {"state": "failed", "why": "no route"},
            "node-b",
            ["node-a failed ", " ago (no route); ", "node-b runs the backup"],
        ),
    ],
)
def test_status_shows_the_last_and_the_next_backup(
    agent: Agent,
    last: dict[str, Any] | None,
    runner: str | None,
    words: list[str],
) -> None:
    attempt = last and {"node": "node-a", "at": time.time(), "files": 4, "bytes": 10, "left": 0, "why": "", **last}
    place = {"host": "backup", "path": "/b", "next_at": time.time() + 3_590, "runner": runner, "last": attempt}
    shown = told(agent, external=[place | {"schedule": "hourly"}])
    assert "backup   backup:/b: " in shown
    assert [word for word in words if word not in shown] == []


def test_a_down_peer_is_not_shown_as_accepting(agent: Agent) -> None:
    usual = agent.api.peers

    async def peers() -> list[dict[str, Any]]:
        alive, *_ = await usual()
        return [alive | {"capacity_bytes": 200, "used_bytes": 50}, alive | {"node": "node-c", "state": "down"}]

    agent.api.peers = peers  # type: ignore[method-assign]
    heading, there, away = (line.split() for line in spore("peers").stdout.splitlines())
    assert heading[-4:] == ["disk", "accepting", "at", "risk"]
    assert there[-3:] == ["25%", "yes", "—"]
    assert away[-3:] == ["—", "—", "—"]


def test_expire_with_zero_age_deletes_every_match(agent: Agent) -> None:
    spore("rm", "--expire", "0", "game/*")
    assert agent.api.calls[-1] == ("expire", ("game/*", 0.0))


def group(folder: str, **more: Any) -> dict[str, Any]:
    usual = {"folder": folder, "whole": True, "files": 1, "bytes": 2048, "reason": "no kind", "why": "no kind takes it"}
    return {
        **usual,
        "since": None,
        "example": f"{folder}/x.bin",
        "add": f'{folder}: {{paths: ["{folder}/**"]}}',
        **more,
    }


def test_risk_lists_unprotected_files_after_artifacts_at_risk(agent: Agent) -> None:
    told_alone = spore("risk").stdout
    assert "not protected" not in told_alone
    since = time.mktime((2026, 12, 1, 9, 5, 0, 0, 0, -1))
    opened = {"whole": False, "reason": "open", "why": "is open for writing", "since": since, "add": ""}
    agent.api.unprotected_groups = [group("data", files=30_000), group("models", files=3, **opened)]
    assert spore("risk").stdout == told_alone + "\n".join(
        [
            "not protected: 30,003 files, 4.0 KiB",
            "where                           files     size  why",
            "data/                          30,000  2.0 KiB  no kind takes it",
            "models/x.bin and 2 more there       3  2.0 KiB  is open for writing, since 12-01 09:05:00",
            "to protect files that match no kind, add the lines you need under `kinds:` in the hosts file:",
            '  data: {paths: ["data/**"]}',
            "list the files that need no copy in `ignore_files` under `sync_routing:`",
            "",
        ]
    )


def test_risk_warns_while_the_scan_is_incomplete(agent: Agent) -> None:
    agent.api.looked_at_all = False
    assert "there may be unprotected files" in spore("risk").stdout
    agent.api.unprotected_groups = [group("data")]
    assert "not protected: at least 1 file, " in spore("risk").stdout


def test_risk_shows_the_largest_unprotected_directories_and_json_has_all(agent: Agent) -> None:
    agent.api.unprotected_groups = [group(f"run-{number}") for number in range(30)]
    shown = spore("risk", "--unprotected").stdout
    assert "run-19/" in shown
    assert "run-20" not in shown
    assert "and 10 more: `spore risk --unprotected --json` lists all" in shown
    facts = json.loads(spore("risk", "--unprotected", "--json").stdout)
    assert (facts["files"], facts["bytes"], facts["complete"], len(facts["groups"])) == (30, 30 * 2048, True, 30)


def test_status_shows_the_total_of_unprotected_files(agent: Agent) -> None:
    shown = told(agent, unprotected={"files": 2, "bytes": 2048, "complete": True})
    assert "not safe 2 files, 2.0 KiB  (see `spore risk`)" in shown
    assert "not safe" not in told(agent, unprotected={"files": 0, "bytes": 0, "complete": True})


def test_peers_says_why_one_cannot_be_reached(agent: Agent) -> None:
    usual = agent.api.peers

    async def peers() -> list[dict[str, Any]]:
        return [{**row, "unreachable": "10.0.0.2:7946: nothing listens there"} for row in await usual()]

    agent.api.peers = peers  # type: ignore[method-assign]
    assert "node-b cannot be reached: 10.0.0.2:7946: nothing listens there" in spore("peers").stdout


def test_status_and_peers_show_the_versions_that_the_agent_reports(agent: Agent) -> None:
    assert "version  0.2.0\n" in told(agent, release="0.2.0")
    rows = [row | {"release": "0.1.9"} for row in printed("peers")]

    async def peers() -> list[dict[str, Any]]:
        return rows

    agent.api.peers = peers  # type: ignore[method-assign]
    assert [line.split()[-1] for line in spore("peers").stdout.splitlines()[:2]] == ["version", "0.1.9"]


def test_status_shows_transfers_circuit_breakers_and_cluster_totals(agent: Agent) -> None:
    transfer = {"direction": "out", "peer": "node-b", "bytes_done": 1, "bytes_total": 2048, "waits_for": "disk"}
    breaker = {"peer": "c", "transport": "rsync", "state": "open", "failures": 3, "retry_seconds": 1.5, "why": "reset"}
    totals = {"alive": 2, "known": 3, "stores": 2, "used_bytes": 5, "capacity_bytes": 9, "hosts_files": 2}
    totals |= {"at_risk_artifacts": 4, "at_risk_bytes": 7, "repair_waiting": 1}
    told(agent, transfers=[transfer], breakers=[breaker], cluster_totals=totals)
    shown = " ".join(spore("status", "--cluster").stdout.split())
    assert "out node-b 1 B of 2.0 KiB disk" in shown
    assert "c rsync open 3 1.5 s reset" in shown
    assert "2 of 3 nodes, 2 stores, 5 B of 9 B used at risk 4 artifacts, 7 B on all nodes; 1 queued" in shown
    assert "2 different hosts files" in shown
