"""Tab completion in real shells, after `spore completion --install`."""

import os
import pty
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from node.cli.app import spore as command
from node.cli.cmd import completion
from tests.support.clusters.agents import GENEROUS_SECONDS, tool
from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, put, spore  # noqa: F401 - fixtures
from tests.support.paths import ROOT

pytestmark = pytest.mark.system


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    place = tmp_path / "my home"
    (place / "bin").mkdir(parents=True)
    program = place / "bin/spore"
    program.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m node.cli "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("HOME", str(place))
    monkeypatch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "ZDOTDIR"):
        monkeypatch.delenv(name, raising=False)
    return place


def after_tab(shell: str, typed: str) -> str:
    """Return the command line after pressing Tab. bash and zsh complete only on a terminal."""
    if shell == "fish":
        offered = subprocess.run([tool(shell), "-c", "complete -C $argv[1]", typed], capture_output=True, check=True)
        (line,) = offered.stdout.decode().splitlines()
        return f"{typed.rpartition(' ')[0]} {line.split()[0]}"
    ours, theirs = pty.openpty()
    env = {**os.environ, "TERM": "xterm", "EDITOR": "", "VISUAL": ""}  # a vi-like editor changes zsh's key bindings
    running = subprocess.Popen(["setsid", "-c", tool(shell), "-i"], stdin=theirs, stdout=theirs, stderr=theirs, env=env)
    os.close(theirs)
    try:
        read_until(ours, b"\x1b[?2004h")  # the line editor is ready once it enables bracketed paste
        os.write(ours, typed.encode() + b"\t\x01echo \x05 > line; echo e''nded\n")  # Ctrl-A and Ctrl-E
        read_until(ours, b"ended")
        return Path("line").read_text().strip()
    finally:
        running.kill()
        running.wait()
        os.close(ours)


def read_until(terminal: int, text: bytes) -> None:
    shown, end = b"", time.monotonic() + GENEROUS_SECONDS
    while text not in shown:
        assert select.select([terminal], [], [], max(0, end - time.monotonic()))[0], shown
        shown += os.read(terminal, 65_536)


@pytest.mark.parametrize("shell", completion.SHELLS)
def test_tab_completes_commands_options_and_names(agent: Agent, home: Path, shell: str) -> None:
    put(agent, "models/best.pth", b"x")
    assert spore("completion", shell, "--install").exit_code == 0
    assert after_tab(shell, "spore recomm") == "spore recommend"
    assert after_tab(shell, "spore ls --wi") == "spore ls --wide"
    assert after_tab(shell, "spore get model/mo") == "spore get model/models/best.pth"
    Path("weights.pth").touch()
    assert after_tab(shell, "spore put weig") == "spore put weights.pth"


def test_install_adds_one_line_to_the_rc_file_and_remove_restores_it(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHELL", "/bin/bash")
    own = b"# caf\xe9\r\nalias x=y"
    (home / "kept").write_bytes(own)
    (home / ".bashrc").symlink_to("kept")
    assert "spore completion --install" in spore("init", home / "a", "--node", "a", "--address", "127.0.0.1").stdout
    for _ in range(2):
        assert spore("completion", "--install").exit_code == 0
    assert (home / "kept").read_bytes().count(b"\n") == 3
    assert "completion --install" not in spore("init", home / "b", "--node", "b", "--address", "127.0.0.1").stdout
    assert spore("completion", "--remove").exit_code == 0
    assert ((home / "kept").read_bytes(), (home / ".bashrc").is_symlink()) == (own + b"\n", True)
    monkeypatch.setenv("SHELL", "/bin/tcsh")
    assert spore("completion").exit_code == 2


def offered(typed: str, *words: str) -> list[str]:
    from click.shell_completion import ShellComplete

    return [item.value for item in ShellComplete(command, {}, "spore", "").get_completions(list(words), typed)]


def test_no_name_is_offered_that_a_shell_would_interpret(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("a1", "a2", "b $(x)", "c;d", "e*", "棋"):
        put(agent, name, b"x")
    assert offered("model/", "rm") == ["model/a1", "model/a2", "model/棋"]
    monkeypatch.setattr(completion, "NAMES_MAX", 2)
    assert offered("model/", "rm") == ["model/a1", "model/a2", "model/"]  # otherwise Tab would complete to `model/a`


def test_options_and_patterns_are_completed_too(agent: Agent) -> None:
    put(agent, "a1", b"x")
    assert offered("model/", "ls") == ["model/a1"]
    assert offered("", "sync", "--to") == offered("", "pin", "model/a1", "--node") == offered("", "remove") != []
    # the shell completes file names
    assert offered("here", "get", "model/a1", "-o") == offered("here", "mirror") == ["here"]


def test_without_an_agent_nothing_is_offered(directory: Path) -> None:
    assert offered("", "get") == offered("", "remove") == []
