"""Folders at the command line: put as one artifact, listed, and fetched whole or not at all."""

import gzip
import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.support.command_line import Agent, agent_fixture, directory_fixture, printed, put, spore  # noqa: F401 - fixtures

FILES = {"model.safetensors": b"weights", "optimizer/rank 0.pt": b"state", "[*?]": b"odd"}


def saved(agent: Agent, folder: str = "run/step-500") -> None:
    for path, content in FILES.items():
        put(agent, f"{folder}/{path}", content)
    put(agent, "run/step-5000/model.safetensors", b"another step")


def below(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_folder_arrives_under_its_own_name_with_all_that_lies_in_it(agent: Agent) -> None:
    saved(agent)
    facts = printed("get", "model/run/step-500/")
    assert facts == {"name": "model/run/step-500/", "files": 3, "size": 15, "path": "step-500"}
    assert below(Path("step-500")) == FILES
    Path("empty").mkdir()
    assert spore("get", "model/run/step-500/", "-o", "empty").stdout == "empty  3 files, 15 B, verified\n"
    assert below(Path("empty")) == FILES


def test_a_name_that_holds_a_pattern_means_itself(agent: Agent) -> None:
    saved(agent, "run[1]/*")
    put(agent, "run1/x/a", b"no such name")
    assert printed("get", "model/run[1]/*/", "-o", "there")["files"] == len(FILES)


def test_what_another_writer_had_under_a_name_stays_out(agent: Agent) -> None:
    saved(agent)
    apart = put(agent, "run/step-500/model.safetensors~node-b", b"theirs")
    agent.api.set_apart = {apart: "model/run/step-500/model.safetensors"}
    put(agent, "run/step-500/notes~draft", b"a user's own name")
    assert printed("get", "model/run/step-500/")["files"] == len(FILES) + 1


@pytest.mark.parametrize("trouble", ["wrong bytes", "nothing there", "a file lies there", "a full folder lies there"])
def test_a_folder_that_cannot_be_had_whole_is_not_there_at_all(agent: Agent, trouble: str) -> None:
    if trouble != "nothing there":
        saved(agent)
    agent.api.wrong_bytes = trouble == "wrong bytes"
    if trouble == "a file lies there":
        Path("step-500").write_bytes(b"mine")
    if trouble == "a full folder lies there":
        Path("step-500").mkdir()
        Path("step-500/mine").write_bytes(b"mine")
    before = sorted(os.walk("."))
    result = spore("get", "model/run/step-500/")
    assert result.exit_code == (2 if trouble.endswith("lies there") else 1)
    assert len(result.stderr.splitlines()) == 1
    assert sorted(os.walk(".")) == before


def test_many_files_do_not_go_to_standard_output(agent: Agent) -> None:
    saved(agent)
    result = spore("get", "model/run/step-500/", "-o", "-")
    assert (result.exit_code, "is many files; name a new directory" in result.stderr) == (2, True)


def test_who_forgets_the_slash_is_told(agent: Agent) -> None:
    saved(agent)
    result = spore("get", "model/run/step-500")
    assert result.exit_code == 1
    assert result.stderr == (
        "spore: model/run/step-500 is a folder; `spore get model/run/step-500/` fetches all that lies in it\n"
    )
    assert "there is no artifact model/run/step;" in spore("get", "model/run/step").stderr


def written(folder: str = "run/step-500") -> Path:
    for path, content in FILES.items():
        file = Path(folder) / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return Path(folder)


def test_a_folder_is_one_artifact_and_comes_back_whole(agent: Agent) -> None:
    written().joinpath("latest").symlink_to("optimizer")
    assert printed("put", "run/step-500", "--kind", "model")["name"] == "model/step-500"
    assert agent.api.puts[0].folder
    facts = printed("get", "model/step-500", "-o", "back")
    assert (facts["files"], below(Path("back"))) == (len(FILES), FILES)
    assert os.readlink("back/latest") == "optimizer"
    assert spore("get", "model/step-500").stdout.startswith("step-500  3 files, ")


def test_all_below_a_name_has_whole_folders_as_well(agent: Agent) -> None:
    printed("put", str(written()), "--kind", "model", "--name", "run/step-500")
    put(agent, "run/events.log", b"1")
    assert printed("get", "model/run/", "-o", "all")["files"] == len(FILES) + 1
    assert below(Path("all")) == {f"step-500/{path}": content for path, content in FILES.items()} | {"events.log": b"1"}


def test_what_is_in_a_folder_is_listed(agent: Agent) -> None:
    printed("put", str(written()), "--kind", "model")
    assert "model/step-500/ " in spore("ls").stdout
    assert {row["path"]: row["size"] for row in printed("ls", "model/step-500/")} == {
        path: len(content) for path, content in FILES.items()
    }


def test_the_kind_of_a_folder_is_told_by_the_files_in_it(agent: Agent) -> None:
    (agent.directory / "distributed_hosts.yaml").write_text("cluster: test\nhosts: {a: {}}\n")
    Path("run/models").mkdir(parents=True)
    Path("run/models/a.pth").write_bytes(b"x")
    assert printed("put", "run")["name"] == "model/run"
    Path("run/games").mkdir()
    Path("run/games/a.db").write_bytes(b"x")
    result = spore("put", "run")
    assert (result.exit_code, result.stderr.startswith("spore: no kind's globs match run; say which")) == (2, True)


def test_a_folder_that_cannot_be_carried_whole_is_not_put(agent: Agent) -> None:
    folder = written()
    (folder / "shards").symlink_to("/etc")
    result = spore("put", str(folder), "--kind", "model")
    assert (result.exit_code, agent.api.puts) == (2, [])
    assert result.stderr.startswith(
        "spore: 'shards' in run/step-500 is a link out of the folder; a folder is put whole"
    )
    (folder / "shards").unlink()
    (folder / "games.db").write_bytes(b"x")
    (folder / "games.db-wal").write_bytes(b"x")
    assert "'games.db' in run/step-500 is a database in use" in spore("put", str(folder), "--kind", "model").stderr


def archive(*members: tuple[str, bytes | None], **more: object) -> bytes:
    """A tar archive: names with their contents, None for a folder."""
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


def test_an_archive_is_put_as_the_folder_that_it_holds(agent: Agent) -> None:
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
def test_an_archive_that_leaves_its_folder_is_refused_in_a_sentence(agent: Agent, content: bytes, why: str) -> None:
    result = spore("put", "-", "--folder", "--kind", "model", "--name", "x", input=content)
    assert (result.exit_code, len(result.stderr.splitlines()), agent.api.puts) == (2, 1, [])
    assert why in result.stderr


def test_a_file_with_two_names_in_an_archive_has_both(agent: Agent) -> None:
    second = gzip.decompress(archive(("./b", b""), type=tarfile.LNKTYPE, linkname="./a"))
    packed = gzip.decompress(archive(("./a", b"1")))[:1024] + second
    assert spore("put", "-", "--folder", "--kind", "model", "--name", "x", input=packed).exit_code == 0
    printed("get", "model/x", "-o", "back")
    assert below(Path("back")) == {"a": b"1", "b": b"1"}
