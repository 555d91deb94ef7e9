"""Tests that the CLI puts a directory as one artifact, lists it, and downloads it atomically."""

import gzip
import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, printed, put, spore  # noqa: F401 - fixtures

FILES = {"model.safetensors": b"weights", "optimizer/rank 0.pt": b"state", "[*?]": b"odd"}


def saved(agent: Agent, folder: str = "run/step-500") -> None:
    for path, content in FILES.items():
        put(agent, f"{folder}/{path}", content)
    put(agent, "run/step-5000/model.safetensors", b"another step")


def below(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_get_of_a_prefix_downloads_everything_below_it(agent: Agent) -> None:
    saved(agent)
    facts = printed("get", "model/run/step-500/")
    assert facts == {"name": "model/run/step-500/", "files": 3, "size": 15, "path": "step-500"}
    assert below(Path("step-500")) == FILES
    Path("empty").mkdir()
    assert spore("get", "model/run/step-500/", "-o", "empty").stdout == "empty  3 files, 15 B, verified\n"
    assert below(Path("empty")) == FILES


def test_glob_characters_in_a_prefix_are_literal(agent: Agent) -> None:
    saved(agent, "run[1]/*")
    put(agent, "run1/x/a", b"no such name")
    assert printed("get", "model/run[1]/*/", "-o", "there")["files"] == len(FILES)


def test_get_of_a_prefix_skips_conflict_copies(agent: Agent) -> None:
    saved(agent)
    apart = put(agent, "run/step-500/model.safetensors~node-b", b"theirs")
    agent.api.set_apart = {apart: "model/run/step-500/model.safetensors"}
    put(agent, "run/step-500/notes~draft", b"a user's own name")
    assert printed("get", "model/run/step-500/")["files"] == len(FILES) + 1


@pytest.mark.parametrize("fault", ["wrong bytes", "nothing there", "a file exists", "a full folder exists"])
def test_a_failed_directory_download_changes_nothing(agent: Agent, fault: str) -> None:
    if fault != "nothing there":
        saved(agent)
    agent.api.wrong_bytes = fault == "wrong bytes"
    if fault == "a file exists":
        Path("step-500").write_bytes(b"mine")
    if fault == "a full folder exists":
        Path("step-500").mkdir()
        Path("step-500/mine").write_bytes(b"mine")
    before = sorted(os.walk("."))
    result = spore("get", "model/run/step-500/")
    assert result.exit_code == (2 if fault.endswith("exists") else 1)
    assert len(result.stderr.splitlines()) == 1
    assert sorted(os.walk(".")) == before


def test_many_files_do_not_go_to_standard_output(agent: Agent) -> None:
    saved(agent)
    result = spore("get", "model/run/step-500/", "-o", "-")
    assert (result.exit_code, "is many files; name a new directory" in result.stderr) == (2, True)


def test_get_suggests_the_missing_trailing_slash(agent: Agent) -> None:
    saved(agent)
    result = spore("get", "model/run/step-500")
    assert result.exit_code == 1
    assert result.stderr == (
        "spore: model/run/step-500 is a directory; `spore get model/run/step-500/` downloads its contents "
        "[invalid_name]\n"
    )
    assert "there is no artifact model/run/step;" in spore("get", "model/run/step").stderr


def written(folder: str = "run/step-500") -> Path:
    for path, content in FILES.items():
        file = Path(folder) / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return Path(folder)


def test_a_directory_round_trips_as_one_artifact(agent: Agent) -> None:
    written().joinpath("latest").symlink_to("optimizer")
    assert printed("put", "run/step-500", "--kind", "model")["name"] == "model/step-500"
    assert agent.api.puts[0].folder
    facts = printed("get", "model/step-500", "-o", "back")
    assert (facts["files"], below(Path("back"))) == (len(FILES), FILES)
    assert os.readlink("back/latest") == "optimizer"
    assert spore("get", "model/step-500").stdout.startswith("step-500  3 files, ")


def test_get_of_a_prefix_includes_directory_artifacts(agent: Agent) -> None:
    printed("put", str(written()), "--kind", "model", "--name", "run/step-500")
    put(agent, "run/events.log", b"1")
    assert printed("get", "model/run/", "-o", "all")["files"] == len(FILES) + 1
    assert below(Path("all")) == {f"step-500/{path}": content for path, content in FILES.items()} | {"events.log": b"1"}


def test_ls_lists_the_files_of_a_directory_artifact(agent: Agent) -> None:
    printed("put", str(written()), "--kind", "model")
    assert "model/step-500/ " in spore("ls").stdout
    assert {row["path"]: row["size"] for row in printed("ls", "model/step-500/")} == {
        path: len(content) for path, content in FILES.items()
    }


def test_the_kind_of_a_directory_is_inferred_from_its_files(agent: Agent) -> None:
    (agent.directory / "distributed_hosts.yaml").write_text("cluster: test\nhosts: {a: {}}\n")
    Path("run/models").mkdir(parents=True)
    Path("run/models/a.pth").write_bytes(b"x")
    assert printed("put", "run")["name"] == "model/run"
    Path("run/games").mkdir()
    Path("run/games/a.db").write_bytes(b"x")
    spore("put", "run")
    assert agent.api.puts[-1].kind == "file"


def test_a_directory_that_cannot_be_archived_completely_is_rejected(agent: Agent) -> None:
    folder = written()
    (folder / "shards").symlink_to("/etc")
    result = spore("put", str(folder), "--kind", "model")
    assert (result.exit_code, agent.api.puts) == (2, [])
    assert result.stderr.startswith(
        "spore: 'shards' in run/step-500 is a link out of the folder; a directory is stored"
    )
    (folder / "shards").unlink()
    (folder / "games.db").write_bytes(b"x")
    (folder / "games.db-wal").write_bytes(b"x")
    assert "'games.db' in run/step-500 is a database in use" in spore("put", str(folder), "--kind", "model").stderr


def archive(*members: tuple[str, bytes | None], **more: object) -> bytes:
    """Return a gzipped tar archive of (name, content) pairs. A content of None is a directory."""
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w:gz") as tar:
        for name, content in members:
            member = tarfile.TarInfo(name)
            member.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            member.size = len(content or b"")
            for key, value in more.items():
                setattr(member, key, value)
            tar.addfile(member, io.BytesIO(content or b""))
    return made.getvalue()


def test_a_tar_archive_on_standard_input_is_put_as_a_directory(agent: Agent) -> None:
    words = ("put", "-", "--folder", "--kind", "model", "--name", "step-1")
    packed = archive(("./", None), ("./a/b", b"1"), ("empty", None))
    assert spore(*words, input=packed).exit_code == 0
    printed("get", "model/step-1", "-o", "back")
    assert below(Path("back")) == {"a/b": b"1"}
    assert Path("back/empty").is_dir()


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (archive(("../a", b"1")), "does not stay in the folder"),
        (archive(("/etc/a", b"1")), "does not stay in the folder"),
        (archive(("a", b""), type=tarfile.CHRTYPE), "is not a file, directory or link"),
        (archive(("a", b""), type=tarfile.SYMTYPE, linkname="../../x"), "is a link out of the folder"),
        (archive(("a", b"1"), ("a", b"2")), "appears twice"),
        (archive(("a", os.urandom(100_000)))[:50_000], "is not a complete tar archive"),
        (b"no archive", "is not a complete tar archive"),
        (gzip.decompress(archive(("a", b"1"), ("b", b"2")))[:1024], "is not a complete tar archive"),
        (gzip.decompress(archive(("a", b"1")))[:1024] + b"x" * 1024, "is not a complete tar archive"),
        (archive(("a", b""), type=tarfile.LNKTYPE, linkname=__file__), "is a link out of the folder"),
    ],
    ids=[
        "above",
        "absolute",
        "device",
        "link out",
        "twice",
        "cut off",
        "no archive",
        "cut between",
        "garbled",
        "hard link",
    ],
)
def test_an_unsafe_or_malformed_archive_is_rejected_in_one_line(agent: Agent, content: bytes, why: str) -> None:
    result = spore("put", "-", "--folder", "--kind", "model", "--name", "x", input=content)
    assert (result.exit_code, len(result.stderr.splitlines()), agent.api.puts) == (2, 1, [])
    assert why in result.stderr


def test_a_hard_link_in_an_archive_is_extracted(agent: Agent) -> None:
    second = gzip.decompress(archive(("./b", b""), type=tarfile.LNKTYPE, linkname="./a"))
    packed = gzip.decompress(archive(("./a", b"1")))[:1024] + second
    assert spore("put", "-", "--folder", "--kind", "model", "--name", "x", input=packed).exit_code == 0
    printed("get", "model/x", "-o", "back")
    assert below(Path("back")) == {"a": b"1", "b": b"1"}
