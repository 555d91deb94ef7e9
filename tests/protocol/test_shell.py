import os
import subprocess

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from protocol import shell

SPECIAL = st.sampled_from([*"'\"`$\\!*?~#;&|<>(){} \t\n\x1b%\u202e\udcff", "$(echo 2)", "`echo 2`"])
WORDS = st.lists(SPECIAL | st.characters(min_codepoint=1, codec="utf-8"), max_size=8).map("".join)


def split_by(program, line):
    done = subprocess.run([program, "-c", f"printf '%s\\0' {line}"], capture_output=True, check=True)
    return os.fsdecode(done.stdout).split("\0")[:-1]


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(st.lists(WORDS, min_size=1, max_size=8))
@example(["best $(echo 2).pth", "it's `echo 2`", "", "a\n"])
def test_a_shell_gets_the_words_unchanged(words):
    line = shell.command(*words)
    assert line.isprintable()
    assert not set(line) & set("`;")
    assert split_by("bash", line) == words


@pytest.mark.parametrize("name", ["best $(echo 2).pth", "'`echo 2`'", "no\u00a0break", "\x1b[2J"])
def test_the_smallest_shell_gets_a_name_unchanged(name):
    assert split_by("sh", shell.command(name)) == [name]


def test_ordinary_words_stay_readable():
    assert shell.command("spore", "get", "model/best.pth", "--copies", 2) == "spore get model/best.pth --copies 2"
