"""Commands and the Python client take local paths and suffixes, suggest names, and never delete on a guess."""

import sys
from pathlib import Path

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, written
from tests.support.components.command_line import printed, spore
from tests.support.error_codes import printed_code
from tests.support.paths import ROOT

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def fleet():
    with running({"a": {"provider": "one"}, "b": {"provider": "two"}}) as two:
        yield two


@pytest.fixture(autouse=True)
def on_a(fleet, tmp_path, monkeypatch):
    monkeypatch.setenv("SPORE_DIR", str(fleet.nodes["a"].folder))
    monkeypatch.chdir(tmp_path)


def put(name, kind="checkpoint"):
    Path("source").write_text(name)
    return printed("put", "source", "--kind", kind, "--name", name)["name"]


@pytest.mark.main
def test_anything_can_be_put_and_found_again_by_its_path(fleet):
    Path("notes.xyz").write_text("notes")
    assert printed("put", "notes.xyz", "--wait", "1")["name"] == "file/notes.xyz"
    assert printed("wait", "./notes.xyz", "--copies", "1")["name"] == "file/notes.xyz"
    just_written = written(fleet, "a", "models/fresh.pth", b"weights")
    assert printed("wait", just_written, "--copies", "1")["name"] == "model/models/fresh.pth"
    assert printed("get", "models/fresh.pth")["name"] == "model/models/fresh.pth"

    # The download is only a namesake of the artifact, and may have been changed since.
    refused = spore("wait", "fresh.pth", "--copies", "1")
    assert (refused.exit_code, "did you mean model/models/fresh.pth?" in refused.stderr) == (1, True)


def test_a_suffix_must_be_unambiguous_and_a_typo_gets_a_suggestion():
    one, other = put("run-a/step-10.pt"), put("run-b/step-10.pt")
    for command in ("where", "plan", "pin", "unpin"):
        assert printed(command, "run-a/step-10.pt")["name"] == one
    assert printed("versions", "run-b/step-10.pt")[0]["name"] == other
    assert printed("sync", "run-b/step-10.pt")["left"] == []
    assert (one in spore("ls", "run-a/step-10.pt").stdout, printed("ls", "run-a/step-10.pt")) == (True, [])
    assert f"ambiguous; use one of {one}, {other}" in spore("get", "step-10.pt").stderr
    for odd in ("model/\udcff", "a\nb", "[", "*", "/", "x" * 2000, "spore-part/x"):
        assert "internal_error" not in spore("where", odd).stderr + spore("rm", odd).stderr
    assert spore("get", "a/step-10.pt").exit_code == 1  # a suffix consists of whole components
    for typo in ("setp-10.pt", "step-10.pth", "checkpoint/run-a/step-1O.pt"):
        assert f"did you mean {one}" in spore("where", typo).stderr
    below = spore("get", "run-a/", "-o", "got")
    assert (Path("got/step-10.pt").exists(), "`spore restore`" in below.stderr) == (True, True)


@pytest.mark.main
def test_nothing_is_deleted_on_a_guess(fleet):
    name = put("doomed/once.pt")
    for options in ((), ("--yes",), ("--version", printed("where", name)["digest"])):
        refused = spore("rm", "once.pt", *options)
        assert (refused.exit_code, f"`spore rm {name}`" in refused.stderr) == (1, True)
    assert printed("rm", "once.pt", "--dry-run")["would_remove"][0]["name"] == name

    # A deleted name stays what it was, although it is now the suffix of another.
    longer = put(name, kind="file")
    assert printed("rm", name)["state"] == "deleted"
    assert spore("get", name).exit_code == 1
    assert printed("where", longer)["name"] == longer
    assert printed("undelete", "doomed/once.pt")[0]["name"] == name

    path = written(fleet, "a", "models/by-path.pth", b"weights")
    printed("wait", path, "--copies", "1")
    assert spore("rm", path).exit_code == 1
    assert printed("rm", path, "--yes")["name"] == "model/models/by-path.pth"


def test_the_newest_is_a_checkpoint_and_never_a_log():
    put("resumed/metrics.jsonl")
    put("resumed/config.json")
    only_logs = spore("get", "--newest", "checkpoint/resumed/*")
    assert (only_logs.exit_code, printed_code(only_logs.stderr)) == (1, "not_found")
    assert "only logs" in only_logs.stderr
    checkpoint = put("resumed/step-2.pt")
    for name in ("train.log", "events.out.tfevents.1.host", "optuna.db", "latest"):
        put(f"resumed/{name}")
    assert printed("get", "--newest", "checkpoint/resumed/*")["name"] == checkpoint
    assert printed("get", "--newest", "resumed/*")["name"] == checkpoint
    assert printed("get", "--newest", "checkpoint/resumed/*.log")["name"] == "checkpoint/resumed/train.log"


def test_the_command_that_risk_advises_protects_the_directory(fleet, tmp_path):
    written(fleet, "a", "my outputs/result.xyz", b"result")
    (group,) = fleet.until(lambda: printed("risk", "--unprotected")["groups"], "it is unprotected", GENEROUS_SECONDS)
    assert group["watch"] in spore("risk").stdout
    program = f'HOME={tmp_path}; spore() {{ {sys.executable} -m node.cli "$@"; }}; {group["watch"]}'
    assert fleet.run(["sh", "-c", program]).returncode == 0
    assert printed("wait", "my outputs", "--copies", "1")["name"].startswith("watch/my")


def test_the_client_does_the_same(fleet, tmp_path):
    program = """
import pathlib, spore
pathlib.Path("table.abc").write_text("rows")
assert spore.put("table.abc").name == spore.where(pathlib.Path("table.abc")).name == "file/table.abc"
assert spore.put(b"bytes", name="client/raw.bin").name == "file/client/raw.bin"
assert (spore.read("raw.bin"), spore.wait("raw.bin", 1)) == (b"bytes", 1)
try:
    spore.get("raw.bim")
except spore.NotFound as error:
    print(error)
"""
    start = f"import os, sys; os.chdir({str(tmp_path)!r}); sys.path.insert(0, {str(ROOT / 'client')!r})"
    done = fleet.run([sys.executable, "-c", f"{start}\n{program}"])
    assert "did you mean file/client/raw.bin?" in done.stdout, done.stderr
