"""Tables are fitted to a terminal, and printed in full everywhere else."""

import os
import re
import sys
from random import Random
from typing import Any

import click
import pytest
from rich.cells import cell_len

from node.base.render.tables import shortened
from node.base.render.text import print_table
from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, on_a_terminal, put, spore  # noqa: F401 - fixtures

LONG = "checkpoint/checkpoints/" + "a-long-name-of-a-run/" * 5 + "step-1000.pt"
LETTERS = ["a", "b", "/", " ", "棋", "ｆ", "e\u0301", "🙂", "☀\ufe0f"]  # noqa: RUF001 - a wide letter is the point


@pytest.fixture
def shown(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    def lines(cells: int, *table: Any, **options: Any) -> list[str]:
        monkeypatch.setenv("COLUMNS", str(cells))
        monkeypatch.setattr(sys.stdout, "isatty", lambda: bool(cells))
        print_table(*table, **options)
        return click.unstyle(capsys.readouterr().out).splitlines()

    return lines


def test_optional_columns_are_dropped_in_order_before_names_are_truncated(shown: Any) -> None:
    headings, spare = ["name", "size", "origin", "digest"], ["digest", "origin"]
    row = ["model/models/" + "x" * 27, "1.0 KiB", "gpu-1", "0123456789ab"]
    assert shown(80, headings, [row], spare=spare)[0].split() == headings
    assert shown(60, headings, [row], spare=spare)[0].split() == headings[:3]
    assert shown(50, headings, [row], spare=spare)[1].split() == [row[0], "1.0", "KiB"]
    assert shown(40, headings, [[LONG, *row[1:]]], spare=spare)[1] == "checkpoint…f-a-run/step-1000.pt  1.0 KiB"


def test_a_sentence_is_wrapped_and_loses_no_word(shown: Any) -> None:
    why = "only one other store takes it, since the disks of all the others are at their cap; add a host or free a disk"
    heading, *lines = shown(80, ["name", "why"], [[LONG, why]])
    assert " ".join(line[heading.index("why") :] for line in lines) == why


def test_an_empty_column_is_dropped_first_and_a_list_is_wrapped(shown: Any) -> None:
    lines = shown(40, ["name", "to", "on"], [["x" * 18, "", "gpu-worker-lambda-1, gpu-worker-lambda-2"]])
    assert [line.split()[-1] for line in lines] == ["on", "gpu-worker-lambda-1,", "gpu-worker-lambda-2"]
    assert lines[0].split() == ["name", "on"]


def test_wide_characters_keep_the_columns_aligned(shown: Any) -> None:
    for cells in (0, 80):
        lines = shown(cells, ["name", "size"], [["棋譜" * 30, "1"], ["e\u0301", "22"], ["🙂", "333"]], right=["size"])
        assert len({cell_len(line) for line in lines}) == 1


@pytest.mark.costly
def test_any_table_fits_any_terminal_and_a_pipe_loses_nothing(shown: Any) -> None:
    random = Random(1)
    for _ in range(150):
        headings = [f"h{number}" for number in range(random.randint(1, 10))]
        most = [random.choice([3, 15, 120]) for _ in headings]
        rows = [[f"<{''.join(random.choices(LETTERS, k=random.randint(0, m)))}>" for m in most] for _ in range(3)]
        cells = random.choice([1, 20, 40, 80, 80, 200])
        options = {"spare": random.sample(headings[1:], len(headings) // 2)}
        assert max(map(cell_len, shown(cells, headings, rows, **options))) <= max(2, cells)
        assert [re.findall("<.*?>", line) for line in shown(0, headings, rows, **options)[1:]] == rows


def test_a_name_keeps_its_beginning_and_its_end() -> None:
    assert shortened("model/" + "棋" * 40 + ".pth", 20) == "model/…棋棋棋棋.pth"
    assert shortened("abc" + "e\u0301" * 40, 7) == "ab…" + "e\u0301" * 4


@pytest.mark.costly
def test_a_command_says_what_wide_would_show_and_wide_shows_it(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(os.environ, "COLUMNS", "80")
    name = put(agent, LONG, b"x")

    def listed(*words: str) -> list[str]:
        return click.unstyle(on_a_terminal("ls", *words, done=bool, then=lambda: None).decode()).splitlines()

    heading, row, hint = listed()
    assert (heading.split(), len(row), "…" in row) == (["name", "size", "copies"], 80, True)
    assert hint == "--wide shows whole names, state, origin, digest"
    assert listed("--wide") == spore("ls").stdout.splitlines()
    assert name in spore("ls").stdout
