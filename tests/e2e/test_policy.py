"""Real agents decide where data goes, and say why: plans, pins, ages, expiry, a host that does not receive a kind."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from node.demo.local_fleet import LocalFleet
from node.ipc.errors import CommandError
from tests.support.agents import GENEROUS_SECONDS, HOSTS, durable, holders, one_sentence, running, written
from tests.support.sshd import sshd_in

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    kinds: dict[str, Any] = {"npz": {"paths": ["training/*.npz"], "strategy": "pull", "min_copies": 1, "versions": 1}}
    kinds["notes"] = {"paths": ["notes/*"], "delete": "propagate"}
    hosts = {**HOSTS, "d": {"provider": "four", "receive": {"model": False}}}
    with running(hosts, sections={"kinds": kinds}) as fleet:
        yield fleet


def put(fleet: LocalFleet, node: str, kind: str, name: str, copies: int) -> None:
    path = fleet.folder / "content"
    path.write_bytes(f"{kind}/{name}".encode() * 100)
    fleet.spore(node, "put", str(path), "--kind", kind, "--name", name, "--wait", str(copies), "--timeout", "60")


def planned(fleet: LocalFleet, name: str, asked: str) -> set[str]:
    """Who should hold it, as one agent sees it; nobody while it has not heard of it."""
    with suppress(CommandError):
        return {holder["node"] for holder in fleet.ask(asked, "plan", name=name)["holders"]}
    return set()


def test_who_holds_is_who_the_plan_says_and_every_other_node_has_its_reason(fleet: LocalFleet) -> None:
    put(fleet, "a", "model", "best.pth", 2)
    for node in "abcd":  # every node says the same, once it has heard of the copies
        fleet.until(
            lambda node=node: holders(fleet, node, "model/best.pth") == {"a", "b", "c"},  # type: ignore[misc]
            f"all have the model, says {node}",
            GENEROUS_SECONDS,
        )
        facts = fleet.ask(node, "plan", name="model/best.pth")
        assert [holder["node"] for holder in facts["holders"] if holder["holds"]] != []
        assert {holder["node"] for holder in facts["holders"]} == {"a", "b", "c"}
        assert facts["others"] == [{"node": "d", "why": "it does not receive the kind model"}]


def test_what_is_held_on_request_comes_with_a_pin(fleet: LocalFleet) -> None:
    put(fleet, "a", "npz", "set.npz", 1)
    (free, *_) = sorted({"b", "c", "d"} - holders(fleet, "a", "npz/set.npz"))
    fleet.until(lambda: fleet.where("b", "npz/set.npz"), "b has heard of it", GENEROUS_SECONDS)
    fleet.ask("b", "pin", name="npz/set.npz", node=free, pinned=True)
    fleet.until(lambda: free in holders(fleet, "a", "npz/set.npz"), f"{free} holds it", GENEROUS_SECONDS)
    fleet.until(lambda: free in planned(fleet, "npz/set.npz", "c"), "c has heard of the pin", GENEROUS_SECONDS)


def test_who_waits_for_more_copies_than_policy_makes_gets_them_or_is_told_at_once(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    file = tmp_path / "precious"
    file.write_bytes(b"precious" * 100)
    put = ("put", str(file), "--kind", "npz", "--json", "--wait")  # a kind with one copy
    assert json.loads(fleet.spore("a", *put, "3").stdout)["copies"] == 4
    refused = fleet.spore("a", *put, "4", "--name", "too-many", check=False)
    assert refused.returncode == 1
    assert "accepted here; 4 remote copies are impossible: only 3 other stores" in one_sentence(refused.stderr)
    durable(fleet, "a", "npz/too-many")
    file.write_bytes(b"ordinary" * 100)
    fleet.spore("a", "put", str(file), "--kind", "npz", "--name", "ordinary", "--wait", "1")
    fleet.until(lambda: fleet.where("b", "npz/ordinary"), "b has heard of it", GENEROUS_SECONDS)
    refused = fleet.spore("b", "wait", "npz/ordinary", "--copies", "3", check=False)
    assert refused.returncode == 1
    assert "3 copies will never come" in one_sentence(refused.stderr)


def test_a_pin_does_not_change_what_a_host_receives(fleet: LocalFleet) -> None:
    put(fleet, "a", "model", "other.pth", 2)
    with pytest.raises(CommandError, match="a pin does not change that"):
        fleet.ask("a", "pin", name="model/other.pth", node="d", pinned=True)


def test_the_router_view_says_how_old_the_newest_is_and_where_it_is_missing(fleet: LocalFleet) -> None:
    put(fleet, "b", "model", "newest.pth", 2)
    fleet.until(lambda: "c" in holders(fleet, "a", "model/newest.pth"), "c has it", GENEROUS_SECONDS)
    (model,) = fleet.ask("a", "age", glob="model/*")
    assert (model["name"], model["stale"]) == ("model/newest.pth", [])
    assert 0 <= model["age_seconds"] < 300
    totals = fleet.ask("a", "status", cluster=True)["cluster_totals"]
    assert (totals["alive"], totals["stores"], totals["hosts_files"]) == (4, 4, 1)
    assert [advice["action"] for advice in fleet.ask("a", "recommend") if not advice["by_itself"]] == ["issuer"]


def test_expiry_removes_what_matches_and_is_old_and_nothing_else(fleet: LocalFleet) -> None:
    put(fleet, "a", "checkpoint", "old-1", 2)
    put(fleet, "a", "checkpoint", "old-2", 2)
    put(fleet, "a", "checkpoint", "old-3", 2)
    assert fleet.ask("a", "expire", glob="checkpoint/*", older_seconds=3600.0)["removed"] == 0
    expired = fleet.ask("a", "expire", glob="checkpoint/old-*", older_seconds=0.001)
    assert expired == {"removed": 2, "refused": [], "kept": ["checkpoint/old-3"]}
    fleet.until(
        lambda: not fleet.where("c", "checkpoint/old-1") and not fleet.where("c", "checkpoint/old-2"),
        "the deletes are heard of",
        GENEROUS_SECONDS,
    )


def test_a_user_who_deletes_a_watched_file_deletes_it_everywhere_only_where_the_kind_says_so(
    fleet: LocalFleet,
) -> None:
    for path, kind in (("notes/gone", "notes"), ("checkpoints/kept", "checkpoint")):
        file = written(fleet, "a", path, path.encode())
        durable(fleet, "a", f"{kind}/{path}")
        durable(fleet, "c", f"{kind}/{path}")  # c has heard of it before it is asked whether it is gone
        fleet.until(lambda file=file: file.exists() and not unknown(fleet, file), "it is known", GENEROUS_SECONDS)  # type: ignore[misc]
        file.unlink()
    fleet.until(lambda: fleet.where("c", "notes/notes/gone") is None, "the delete is heard of", GENEROUS_SECONDS)
    assert fleet.where("c", "checkpoint/checkpoints/kept") is not None
    fleet.until(
        lambda: not any((node.root / "notes/gone").exists() for node in fleet.nodes.values()),
        "the bytes are gone everywhere",
        GENEROUS_SECONDS,
    )


def unknown(fleet: LocalFleet, file: Path) -> bool:
    return fleet.ask("a", "status")["watcher"]["waiting"] > 0


def copied(there: Path) -> dict[str, bytes]:
    """What lies outside the fleet under final names: the artifact's, and the beginning of its digest."""
    return {path.name.rpartition(".")[0]: path.read_bytes() for path in there.rglob("*.????????????")}


def test_one_node_copies_outside_the_fleet_and_all_know_that_it_is_done(tmp_path: Path) -> None:
    """What it holds and what it does not; an excluded node does not copy, and what it wrote is copied all the same."""
    there = tmp_path / "there"
    with sshd_in(tmp_path / "sshd") as sshd:
        storage = {"host": "127.0.0.1", "path": str(there), "schedule": "* * * * *", "ssh": sshd.section()}
        hosts = {**HOSTS, "d": {"provider": "four", "excluded": True}}
        with running(hosts, allowed_external_storage=[storage]) as fleet:
            put(fleet, "a", "npz", "set.npz", 2)
            put(fleet, "d", "checkpoint", "step", 2)

            def done() -> bool:
                (facts,) = fleet.ask("b", "status")["external"]
                return bool(facts["done_for"]) and {"set.npz", "step"} <= set(copied(there))

            # A run begins each minute, and one may begin before its node has heard of both.
            fleet.until(done, "the copies are made and told of", 3 * GENEROUS_SECONDS)
            last = fleet.until(
                lambda: fleet.ask("c", "status")["external"][0]["last"], "c has heard of a run", GENEROUS_SECONDS
            )
            assert last["node"] in ("a", "b", "c")
            assert last["state"] in ("done", "running")
            assert fleet.spore("a", "rm", "npz/set.npz").returncode == 0
            notes = there / ".spore-verified"
            fleet.until(lambda: '"removed":true' in notes.read_text(), "its end is noted", 3 * GENEROUS_SECONDS)
    found = copied(there)
    assert found["set.npz"] == b"npz/set.npz" * 100
    assert found["step"] == b"checkpoint/step" * 100
