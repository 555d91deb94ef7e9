"""Tests which paths the watcher accepts: refused names, symlinks and directories, and glob matching."""

import asyncio
import errno
import os
from pathlib import Path
from typing import Any

import pytest

import node.ingest.root.scan
from node.ingest.root.patterns import InvalidPatternError, KindPatterns
from tests.support.components.watched_folders import (  # noqa: F401 - fixtures
    PATTERNS,
    SETTLE_SECONDS,
    Agent,
    agent_fixture,
    quiet,
    root_fixture,
    until,
    watcher_of,
    watching,
)

# Refused paths


def test_reserved_directories_are_never_scanned(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        (root / "peers" / "other" / "models" / "theirs.pth").write_bytes(b"theirs")
        everything = {"any": ["**"], "model": ["models/*.pth"]}
        watcher = watcher_of(root, agent, globs=everything)
        await watcher.start()
        try:
            await until(lambda: agent.scans == 1)
            (root / "peers" / "late.pth").write_bytes(b"theirs")
            (root / ".spore" / "staging" / "partial").write_bytes(b"ours")
            await quiet(watcher, root, agent)
            assert all(path.startswith("training/marker") for path in agent.paths())
        finally:
            await watcher.stop()

    asyncio.run(scenario())


def test_the_scan_ignores_a_link_to_a_watched_directory_whose_name_matches_a_file_pattern(
    root: Path, agent: Agent, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        (root / "models" / "last.pth").symlink_to("../training")
        async with watching(root, agent) as watcher:
            await quiet(watcher, root, agent)

    asyncio.run(scenario())
    assert "last.pth" not in caplog.text


def test_links_out_of_the_root_are_refused_once_and_links_within_it_followed(
    root: Path, agent: Agent, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        (tmp_path / "secret").write_bytes(b"secret")
        (root / "models" / "real.pth").write_bytes(b"real")
        (root / "models" / "out.pth").symlink_to(tmp_path / "secret")
        (root / "models" / "latest.pth").symlink_to("real.pth")
        (root / "models" / "circle.pth").symlink_to("circle.pth")
        (root / "models" / "staged.pth").symlink_to("../.spore/staging/x")
        (root / ".spore" / "staging" / "x").write_bytes(b"ours")
        (root / "training" / "elsewhere").symlink_to(tmp_path)
        async with watching(root, agent) as watcher:
            (root / "models" / "out2.pth").symlink_to(tmp_path / "secret")
            await quiet(watcher, root, agent)
            paths = [path for path in agent.paths() if path.startswith("models")]
            assert paths == ["models/latest.pth", "models/real.pth"]
            assert agent.reports("models/latest.pth")[0].inode == (root / "models" / "real.pth").stat().st_ino

    asyncio.run(scenario())
    assert caplog.text.count("'models/out.pth' is a link to a file outside") == 1
    assert caplog.text.count("'models/out2.pth' is a link to a file outside") == 1
    assert caplog.text.count("'models/staged.pth' is a link to a file outside") == 1
    assert caplog.text.count("'training/elsewhere' is a link to a folder") == 1


def test_names_that_cannot_be_artifacts_are_refused_once_each(
    root: Path, agent: Agent, caplog: pytest.LogCaptureFixture
) -> None:
    def spoil(suffix: str) -> None:
        (root / "checkpoints" / f"line\nbreak{suffix}").write_bytes(b"x")
        Path(os.fsdecode(os.fsencode(root / "checkpoints") + b"/bad\xff" + suffix.encode())).write_bytes(b"x")
        deep = root / "training" / "/".join(["d" * 200] * 5) / suffix
        deep.mkdir(parents=True)
        (deep / ("f" * 50 + ".npz")).write_bytes(b"x")
        os.mkfifo(root / "checkpoints" / f"pipe{suffix}")
        (root / "checkpoints" / f"folder{suffix}").mkdir()

    async def scenario() -> None:
        spoil("before")
        async with watching(root, agent) as watcher:
            spoil("after")
            (root / "checkpoints" / "plain").write_bytes(b"x")
            await quiet(watcher, root, agent)
            await watcher.rescan()
            assert [path for path in agent.paths() if "marker" not in path] == ["checkpoints/plain"]

    asyncio.run(scenario())
    sentences = sorted(record.message for record in caplog.records)
    assert len(sentences) == len(set(sentences)) == 10, sentences
    assert sum("control character" in message for message in sentences) == 2
    assert sum("not valid UTF-8" in message for message in sentences) == 2
    assert sum("1024 bytes" in message for message in sentences) == 2
    assert sum("not a regular file" in message for message in sentences) == 2
    assert sum("its pattern matches files" in message for message in sentences) == 2


def test_an_unreadable_file_is_refused_with_advice(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def denied(path: str) -> Any:
        raise PermissionError(errno.EACCES, "Permission denied", path)

    async def scenario() -> None:
        (root / "models" / "private.pth").write_bytes(b"x")
        monkeypatch.setattr(node.ingest.root.scan, "probe_file", denied)
        async with watching(root, agent) as watcher:
            await watcher.rescan()
            await until(lambda: watcher.facts.candidates == 0)
            assert not agent.found

    asyncio.run(scenario())
    assert caplog.text.count("'models/private.pth' cannot be read by the agent's user") == 1


# Globs.


@pytest.mark.parametrize(
    ("glob", "matching", "others"),
    [
        ("games/**/*.db", ["games/a.db", "games/x/y/a.db"], ["a.db", "games/.git/a.db", "games/a.dbx", "xgames/a.db"]),
        ("models/*.pth", ["models/a.pth"], ["models/d/a.pth", "models/.a.pth.Xy12", "models/.a.pth"]),
        ("checkpoints/*", ["checkpoints/a", "checkpoints/a b"], ["checkpoints", "checkpoints/a/b", "checkpoints/.a"]),
        ("data/**", ["data/a", "data/b/c"], ["data", "data/.b/c", "data/.env"]),
        (
            "runs/**",
            ["runs/step-1/.metadata", "runs/w/.zarray", "runs/.zmetadata"],
            ["runs/.metadata/a", "runs/.metadata.tmp"],
        ),
        ("**/w.bin", ["w.bin", "a/b/w.bin"], [".spore/w.bin", "peers/w.bin", "a/xw.bin"]),
        (".hidden/.*.cfg", [".hidden/.a.cfg"], [".hidden/a.cfg"]),
        ("run[0-9]/[!a-c]?.x", ["run7/dz.x"], ["run7/az.x", "runx/dz.x", "run7/d/.x"]),
        ("odd[/a+b(c).x", ["odd[/a+b(c).x"], ["odd/a+b(c).x"]),
    ],
)
def test_globs_match_as_in_a_shell(glob: str, matching: list[str], others: list[str]) -> None:
    patterns = KindPatterns({"kind": [glob]})
    assert {path: patterns.kind_of(path) for path in matching} == dict.fromkeys(matching, "kind")
    assert {path: patterns.kind_of(path) for path in others} == dict.fromkeys(others)
    for path in matching:
        folders = path.split("/")[:-1]
        assert all(patterns.may_hold("/".join(folders[:depth])) for depth in range(len(folders) + 1)), path


def test_directories_that_cannot_contain_a_match_are_skipped() -> None:
    patterns = KindPatterns(PATTERNS)
    assert all(patterns.may_hold(folder) for folder in ("", "models", "games/a/b", "training/run"))
    others = ("models/deep", "other", ".spore", "peers", "games/.git", "checkpoints/a")
    assert not any(patterns.may_hold(folder) for folder in others)
    assert not KindPatterns({}).may_hold("")
    assert KindPatterns({"first": ["a/*"], "second": ["a/b"]}).kind_of("a/b") == "first"


@pytest.mark.parametrize("glob", ["", "/abs/*", "a/../b", "a//b", "./a", ".spore/*", "peers/**", "a[z-a]"])
def test_an_invalid_glob_is_refused(glob: str) -> None:
    with pytest.raises(InvalidPatternError):
        KindPatterns({"kind": [glob]})


def test_a_glob_of_many_wildcards_takes_no_exponential_time() -> None:
    patterns = KindPatterns({"kind": ["**/" * 30 + "x"]})
    assert patterns.kind_of("a/" * 400 + "y") is None


def test_a_path_is_watched_as_the_kind_that_a_scan_would_find_there(root: Path, agent: Agent) -> None:
    async def ask() -> list[bool]:
        async with watching(root, agent) as watcher:
            return [watcher.watches(path, kind) for path, kind in (("models/a.pth", "model"), ("models/a.pth", "game"))]

    assert asyncio.run(ask()) == [True, False]
