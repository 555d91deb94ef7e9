"""`spore init` and `spore invite` set the upload limit, and show the one in force."""

import shlex
from pathlib import Path

import pytest

from node.config import load_fleet
from tests.support.components.command_line import spore


def init(place: Path, *words: str) -> str:
    result = spore("init", place, "--node", "a", "--address", "10.0.0.1", *words)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.costly
@pytest.mark.parametrize(
    ("words", "rate", "said"),
    [
        (("--limit", "500 KB/s"), 500_000, "limited to 0.5 MB/s"),
        ((), 20_000_000, "limited to 20 MB/s; `spore config set bandwidth_limit RATE` changes that"),
        (("--limit", "100"), 100_000_000, "limited to 100 MB/s"),
        (("--limit", "1 Mbit/s"), 125_000, "limited to 0.125 MB/s"),
        (("--limit", "none"), None, "not limited"),
    ],
)
def test_init_sets_the_limit_of_the_cluster(
    tmp_path: Path, words: tuple[str, ...], rate: int | None, said: str
) -> None:
    assert f"its uploads are {said}\n" in init(tmp_path, *words)
    assert [load_fleet(tmp_path).egress_bytes_per_second(node) for node in ("a", "later")] == [rate, rate]


@pytest.mark.costly
def test_init_names_what_overrides_the_chosen_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VAST_CONTAINERLABEL", "C.1")
    said = init(tmp_path / "vast", "--limit", "none")
    assert "50 MB/s, the default for vast; `spore config set hosts.a.bandwidth_limit RATE`" in said
    monkeypatch.setenv("SPORE_SYNC_BANDWIDTH_MBPS", "7")
    assert "limited to 7 MB/s by SPORE_SYNC_BANDWIDTH_MBPS" in init(tmp_path / "env", "--limit", "none")


def test_init_writes_nothing_for_a_bad_limit_or_over_an_existing_hosts_file(tmp_path: Path) -> None:
    result = spore("init", tmp_path / "n", "--node", "a", "--address", "10.0.0.1", "--limit", "fast")
    assert (result.exit_code, "--limit" in result.stderr, (tmp_path / "n").exists()) == (2, True, False)
    (tmp_path / "distributed_hosts.yaml").write_text("cluster: x\nhosts: {a: {issuer: true}}\n")
    result = spore("init", tmp_path, "--node", "a", "--limit", "5")
    assert (result.exit_code, "omit --limit" in result.stderr) == (2, True)


@pytest.mark.costly
def test_invite_passes_the_limit_on_and_prints_only_the_command_on_stdout(tmp_path: Path) -> None:
    init(tmp_path, "--limit", "30")
    usual = spore("invite", "--dir", tmp_path)
    assert (len(usual.stdout.split()), "will be limited to 30 MB/s, unless" in usual.stderr) == (4, True)
    chosen = spore("invite", "--dir", tmp_path, "--limit", "400 Mbit/s")
    assert shlex.split(chosen.stdout)[3:] == ["--limit", "50 MB/s", "--start"]
    assert chosen.stderr.splitlines()[:3] == [
        "its uploads will be limited to 50 MB/s",
        f"for a line that also installs spore, first run `spore invite --build x86_64 --dir {tmp_path}`",
        "10.0.0.1:7946 is a private address; for a machine outside this network, add `--ssh HOST`",
    ]
    rented = spore("invite", "--dir", tmp_path, "--ephemeral", "--limit", "80")
    assert rented.stdout.startswith("SPORE_SYNC_BANDWIDTH_MBPS=80 spore join ")
    listed = spore("invite", "--dir", tmp_path, "--node", "a", "--limit", "5")
    assert (listed.exit_code, "config set hosts.a.bandwidth_limit '5 MB/s'" in listed.stderr) == (2, True)
