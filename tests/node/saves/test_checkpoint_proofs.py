"""Tests the proofs of checkpoints that several hosts write, with files of the same structure as the frameworks'."""

import os
import pickle
from dataclasses import dataclass
from pathlib import Path

import pytest

from node.saves import formats, pickles
from node.saves.frameworks import Checkpoint, IncompleteError, framework_of
from node.saves.proofs import is_share, proof_of
from protocol.shares.records import SUM_MODULUS, Job
from storage.archive.tree import read_tree
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import STATE, WEIGHTS, below, lacks, saved
from tests.support.programs.layouts import LAYOUTS, Files, rank_metadata


@pytest.fixture(autouse=True)
def _without_subprocesses(monkeypatch: pytest.MonkeyPatch) -> None:
    def read(path: Path, *options: str) -> dict[str, object]:
        with path.open("rb") as file:
            try:
                return pickles.extract(file, bool(options))
            except pickle.UnpicklingError, EOFError:
                raise formats.DamagedError(formats.GARBLED) from None

    monkeypatch.setattr(formats, "_read_pickle", read)


def checkpoint_of(folder: Path, files: Files) -> Checkpoint:
    folder.mkdir(parents=True)
    return Checkpoint(write_folder(folder, files), read_tree(folder))


@dataclass
class Hosts:
    """Two hosts with two ranks each. `told` is whether the launcher stated that."""

    top: Path
    name: str
    told: bool

    def is_whole(self, shares: list[Files]) -> bool:
        attempt, balance = self.top / str(len(os.listdir(self.top))), 0
        for host, files in enumerate(shares):
            job = Job("job", host, 2, (2 * host, 2 * host + 1), 4) if self.told else Job("job", host, 2, (host,), 2)
            checkpoint = checkpoint_of(attempt / str(host) / self.name, files)
            if not (framework_of(self.name, checkpoint.names) and is_share(checkpoint)):
                return False
            try:
                proof = proof_of(checkpoint, job)
            except IncompleteError:
                return False
            balance += proof.listed - proof.present
        return not balance % SUM_MODULUS


@pytest.mark.costly
@pytest.mark.parametrize("told", [True, False], ids=["known ranks", "unknown ranks"])
@pytest.mark.parametrize("framework", LAYOUTS)
def test_a_save_is_whole_only_when_every_rank_has_finished(tmp_path: Path, framework: str, told: bool) -> None:
    layout = LAYOUTS[framework]
    hosts, shares = Hosts(tmp_path, layout.name, told), layout.shares()
    assert hosts.is_whole(shares)
    for rank, files in enumerate(layout.ranks):
        for path in list(files)[::-1]:  # the rank was stopped before this file, or in the middle of it
            unwritten = list(files)[list(files).index(path) :]
            rest = {name: content for name, content in shares[rank // 2].items() if name not in unwritten}
            torn = [rest | {path: files[path][:-5]}] * (not path.endswith(".pkl"))
            for share in (rest, *torn):
                assert not hosts.is_whole([share, shares[1]] if rank < 2 else [shares[0], share]), (rank, path)


@pytest.mark.parametrize("framework", LAYOUTS)
def test_a_save_in_which_every_host_lacks_its_last_rank_is_not_whole(tmp_path: Path, framework: str) -> None:
    layout = LAYOUTS[framework]
    assert not Hosts(tmp_path, layout.name, told=False).is_whole([layout.ranks[0], layout.ranks[2]])


def test_a_script_may_give_its_own_sharded_save_the_name_of_a_trainers(tmp_path: Path) -> None:
    shares = [below("model", files) | below("optim", files) for files in LAYOUTS["DCP"].shares()]
    hosts = Hosts(tmp_path, "checkpoint-500", told=True)
    assert hosts.is_whole(shares)
    del shares[1]["optim/__3_0.distcp"]
    assert not hosts.is_whole(shares)


def test_a_directory_without_files_of_ranks_is_not_a_share(tmp_path: Path) -> None:
    files = {"config.json": b"{}", "model.safetensors": WEIGHTS, "mp_rank_00_model_states.pt": STATE, "frank1": b"1"}
    assert not is_share(checkpoint_of(tmp_path / "step-1", files))


def test_in_an_unknown_layout_each_rank_of_the_host_must_have_its_file(tmp_path: Path) -> None:
    job, files = Job("job", 0, 2, (0, 1, 2), 6), {"ema_rank0.pt": STATE, "rank0.pt": STATE, "rank1.pt": STATE}
    with pytest.raises(IncompleteError, match=r"only 2 of this host's 3 files rank\*.pt"):
        proof_of(checkpoint_of(tmp_path / "step-1", files), job)
    assert proof_of(checkpoint_of(tmp_path / "step-2", files | {"rank2.pt": STATE}), job) == (0, 0)


@pytest.mark.parametrize(
    ("ranks", "why"),
    [((0, 1), ""), ((0,), "__1.metadata is missing, with a part of w"), ((1,), "__0.metadata is missing")],
)
def test_without_a_job_ranks_that_save_alone_must_cover_each_tensor(
    tmp_path: Path, ranks: tuple[int, ...], why: str
) -> None:
    files = {f"__{rank}_0.distcp": bytes(100) for rank in ranks}
    assert lacks(write_folder(tmp_path / "a", files | {f"__{r}.metadata": rank_metadata(r, 2) for r in ranks})) == why


def test_deepspeed_may_name_its_files_after_the_ranks_of_a_sequence(tmp_path: Path) -> None:
    shares = [
        {f"zero_pp_rank_{rank}_mp_rank_0{rank % 2}_optim_states.pt": STATE for rank in ranks}
        for ranks in ((0, 1), (2, 3))
    ]
    shares[0]["mp_rank_00_model_states.pt"] = saved({"dp_world_size": 4, "mp_world_size": 1})
    hosts = Hosts(tmp_path, "global_step5", told=True)
    assert hosts.is_whole(shares)
    del shares[1]["zero_pp_rank_3_mp_rank_01_optim_states.pt"]
    assert not hosts.is_whole(shares)
