"""Tests how `spore run` learns its place in a job, and how hosts interpret each other's notes."""

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.ipc.runs import NOTE_BYTES_MAX
from node.run.hosts.launcher import Launch, detect
from node.run.hosts.own_steps import step_id_of
from node.run.hosts.plain_checkpoints import STEPS_MAX
from node.run.hosts.rendezvous import TEXT_MAX, Note, Seat, job_of, members_among, stop_request
from node.run.hosts.save_steps import SAVES_MAX, newest_step
from node.run.hosts.wrappers import OtherRanks, address_of
from protocol.errors import Code
from storage.portable.errors import DamagedError
from storage.portable.shares import clashes, common_items, needs_of
from tests.support.programs.checkpoints import REAL_METADATA

SRUN = "SLURM_STEP_ID=0 SLURM_STEP_NUM_NODES=3 SLURM_NODEID=2 "
UNDER = "GROUP_WORLD_SIZE=2 GROUP_RANK=1 LOCAL_WORLD_SIZE=4 RANK=6 LOCAL_RANK=0"
SKY = "SKYPILOT_NUM_NODES=2 SKYPILOT_NODE_RANK=1"


def detected(env: str, command: str, hosts: int | None = None, host: int | None = None) -> Launch:
    return detect(command.split(), dict(word.split("=") for word in env.split()), hosts, host)


@pytest.mark.parametrize(
    ("env", "command", "launch"),
    [
        ("", "python train.py torchrun --nnodes 2", Launch()),
        ("SLURM_JOB_NUM_NODES=4 SLURM_NODEID=0", "srun torchrun --nnodes 4 train.py", Launch()),
        ("SLURM_STEP_ID=4294967290 SLURM_STEP_NUM_NODES=4", "python train.py", Launch()),
        (SKY, "torchrun --standalone --nproc_per_node gpu train.py --nnodes 3", Launch("torchrun")),
        ("", "uv run torchrun --nnode=4 -r 3 --nproc 8 -m --node_rank 3 train", Launch("torchrun", 4, 3, ranks=8)),
        ("PET_NNODES=2:2 PET_NODE_RANK=1", "python -m torch.distributed.run a.py", Launch("torchrun", 2, 1, ranks=1)),
        ("PET_NNODES=2 PET_NODE_RANK=1", "./train.sh", Launch("torchrun", 2, 1)),
        (
            SRUN,
            "torchrun --nnodes 3 --rdzv-backend c10d --local-addr n2 --node-rank 1 a.py",
            Launch("torchrun", 3, None, "n2", ranks=1),
        ),
        (UNDER, "python train.py", Launch("torchrun", 2, 1, ranks=4, wrappers=4, wrapper=2)),
        (SRUN + "SLURM_STEP_NUM_TASKS=3 SLURM_STEP_TASKS_PER_NODE=1(x3)", "./a.sh", Launch("Slurm", 3, 2, "", False)),
        (
            SRUN + "SLURM_STEP_NUM_TASKS=11 SLURM_STEP_TASKS_PER_NODE=4(x2),3 SLURM_LOCALID=1",
            "./train",
            Launch("Slurm", 3, 2, ranks=3, wrappers=3, wrapper=1),
        ),
        (SKY, "python3 train.py", Launch("SkyPilot", 2, 1)),
    ],
)
def test_the_launcher_gives_the_hosts_and_ranks(env: str, command: str, launch: Launch) -> None:
    assert detected(env, command) == launch


def test_options_override_the_launcher() -> None:
    assert detected(SKY, "./train.sh", hosts=1) == Launch("--hosts")
    assert detected("", "accelerate launch a.py", hosts=3, host=2) == Launch("--hosts", 3, 2)
    assert detected("", "deepspeed a.py", hosts=3) == Launch("--hosts", 3, None, certain=False)


@pytest.mark.parametrize(
    ("words", "why"),
    [("--nnodes 1:4", "may change the number"), ("--nnodes 2 --node-rank 2", "no host 2"), ("--nnodes=", "a number")],
)
def test_impossible_settings_are_refused(words: str, why: str) -> None:
    with pytest.raises(CommandError, match=why) as refusal:
        detected("", f"torchrun {words} a.py")
    assert refusal.value.exit_code == EXIT_USAGE


@pytest.mark.costly
@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(["--nnodes", "--node-rank", "--nproc", "--", "-", "2", "0:"]) | st.text(max_size=4)))
def test_any_arguments_give_a_possible_place_or_an_error(words: list[str]) -> None:
    with suppress(CommandError):
        launch = detect(["torchrun", *words], {})
        assert 0 <= (launch.host or 0) < launch.hosts
    assert isinstance(Note.parse(" ".join(words)), Note)


def seat(name: str, live: bool = True, **note: object) -> Seat:
    return Seat(name, f"node-{name}", f"token-{name}", live, Note(**{"hosts": 2, **note}))


def test_the_members_are_the_waiting_hosts_in_the_launchers_order() -> None:
    waiting = [seat("x", address="n2", ranks=1), seat("y", address="n1", ranks=3)]
    members = members_among([seat("a", started=True), seat("b", live=False), seat("c", hosts=3), *waiting], 2)
    job = job_of(members, 1)
    assert (job.nodes, job.ranks, job.world) == (("node-y", "node-x"), (3,), 4)
    assert job.id == job_of(members, 0).id != job_of([members[0]._replace(token="new"), members[1]], 1).id


def test_a_started_job_stops_for_a_replacement_or_a_notice_but_not_for_a_stranger() -> None:
    first, second = members = [seat(name, ready="1", started=True) for name in "ab"]
    assert stop_request(members, [first, second, seat("c")], "1") is None
    assert stop_request(members, [first, second._replace(is_live=False)], "1") is None
    assert stop_request(members, [first, second._replace(is_live=False), seat("c")], "1").at_once
    assert stop_request(members, [first, second._replace(token="new")], "1").at_once
    noticed = second._replace(note=replace(second.note, deadline=time.time() + 600))
    assert stop_request(members, [first, noticed], "1").deadline == noticed.note.deadline


def test_the_longest_note_fits_into_a_record() -> None:
    choice = {"id": "f" * 8, "saves": ["f" * 16] * SAVES_MAX}
    note = Note(4096, 0, "a" * TEXT_MAX, 1024, True, "f" * 16, "shared", True, [10**17] * STEPS_MAX)
    note = replace(note, step_ids=[step_id_of("step-1")] * STEPS_MAX, earlier=True, choice=choice)
    note = replace(note, failed="f" * 8, why='"' * TEXT_MAX, ready="f" * 16, started=True, deadline=time.time())
    assert len(note.encode()) <= NOTE_BYTES_MAX
    assert Note.parse(note.encode()) == note


def test_a_step_counts_only_if_all_its_saves_are_usable() -> None:
    paths = ["best-9", "optimizer/step-3", "model/step-3", "model/step-2", "optimizer/step-1", "model/step-1"]
    rows = [{"path": path, "id": path, "job": "j", "whole": True, "available": True} for path in paths]
    rows[1]["whole"] = rows[3]["available"] = False
    assert newest_step(rows) == rows[4:]


def test_a_host_gets_its_own_version_of_a_name_and_nothing_below_another_hosts_link() -> None:
    files = [(0, "state.pt", "f"), (1, "state.pt", "f"), (1, "out", "l"), (0, "out/file", "f")]
    rows = [{"host": host, "path": path, "type": kind, "blake3": str(host), "target": ""} for host, path, kind in files]
    assert needs_of(rows, 1, same_ranks=True).whole == {"state.pt": rows[1], "out": rows[2]}
    assert clashes(rows) == ["state.pt"]


@settings(max_examples=40, derandomize=True, deadline=None)
@given(st.integers(0, len(REAL_METADATA) - 1))
def test_items_that_one_rank_saved_are_common_and_a_cut_metadata_is_damaged(length: int) -> None:
    assert common_items(REAL_METADATA, 2) == [("__0_0.distcp", 0, 1577), ("__1_0.distcp", 0, 1577)]
    with pytest.raises(DamagedError):
        common_items(REAL_METADATA[:length], 2)


def test_a_step_is_skipped_if_the_job_died_between_its_directories() -> None:
    paths = ("model/step-6", "optimizer/step-5", "model/step-5", "best-step-4", "optimizer/step-4", "model/step-4")
    rows = [{"path": path, "id": path, "job": "first", "whole": True, "available": True} for path in paths]
    assert newest_step(rows) == newest_step(rows[1:]) == rows[1:3]
    assert newest_step(rows[:1]) == rows[:1]
    assert newest_step([rows[0] | {"job": "next"}, *rows[1:]])[0]["path"] == "model/step-6"


def test_the_first_rank_gives_up_on_ranks_that_never_start(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="only 1 of this host's 4 ranks") as failure:
        OtherRanks(address_of("run7", 0, tmp_path), 3).gather(0)
    assert failure.value.code is Code.PEER_UNREACHABLE
