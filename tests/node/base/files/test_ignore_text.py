"""An ignore file means the same in every encoding and mixture of encodings, or it is refused."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from node.base.files.gitignore import Patterns
from node.base.files.ignore_text import lines_of
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import write

ASCII = ("token.txt", "a", "ab", "*", "*.pem", "!keep", "/scratch/", "my notes", "# a comment", "")
NAMES = {
    "cp1252": ("clé.txt", "größe", "€"),
    "cp1251": ("ключ", "пароли.txt"),
    "cp932": ("表示", "ソース.txt", "一覧"),  # these contain the bytes of a backslash and of NUL
    "gbk": ("上传", "不要.txt", "数据*.csv"),  # and these, in UTF-16, of LF, CR and ASCII letters
    "utf-8": ("ગુપ્ત", "രഹസ്യം.txt", "🔑"),
}
WIDE = ("utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")


def random_text(random: Random, names: tuple[str, ...]) -> tuple[list[str], str]:
    lines = random.choices([*ASCII, *names], k=random.randint(1, 4))
    # One character and a CR are the bytes of a Malayalam letter in UTF-16, which nothing can tell apart.
    end = random.choice(["\n", "\r\n", "\r" if 1 not in map(len, lines) else "\n"])
    return [line for line in lines if line], end.join(lines) + end


def read(content: bytes) -> list[str]:
    return [line for line in lines_of(content, "the file") if line]


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_a_file_in_one_encoding_is_read_exactly(seed: int) -> None:
    random = Random(seed)
    for _ in range(1000):
        lines, text = random_text(random, random.choice(list(NAMES.values())))
        content = f"\ufeff{text}".encode(random.choice(["utf-8", *WIDE]))
        assert read(content) == lines, content


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_appended_lines_apply_in_order_or_the_file_is_refused(seed: int) -> None:
    random = Random(seed)
    for _ in range(2000):
        page = random.choice(list(NAMES))
        names = random.choice([(), NAMES[page]])
        wanted, content = [], b""
        for _ in range(random.randint(1, 4)):
            lines, text = random_text(random, names)
            codec = random.choice(["utf-8", page, "utf-16-le"])
            wanted += lines
            content += (random.choice(["", "", "\ufeff"]) * codec.startswith("utf") + text).encode(codec)
        try:
            found = read(content)
        except OSError:
            assert names, content  # only a name that is not ASCII can make a line ambiguous
            continue
        assert [line for line in found if line.isascii()] == [line for line in wanted if line.isascii()], content
        remaining = iter(found)
        assert all(line in remaining for line in wanted), content


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_random_bytes_are_read_or_refused(seed: int) -> None:
    random = Random(seed)
    for _ in range(1000):
        content = bytes(random.choices(b"\0\0\r\n\xff\xfe\xd8\xe9a*[\\", k=random.randrange(12)))
        with suppress(OSError):
            Patterns(read(content))


@pytest.mark.parametrize(
    ("content", "lines"),
    [
        (b"Icon\r\r\nIcon[\r]\nIcon\r\nb\r\r\n", ["Icon\r", "Icon[\r]", "Icon", "b"]),
        ("a\nb".encode("utf-16-be"), ["a", "b"]),
        ("a\r\nb\r\n".encode("utf-16-le").replace(b"\n", b"\r\n"), ["a", "b"]),
    ],
)
def test_special_forms_are_read(content: bytes, lines: list[str]) -> None:
    assert read(content) == lines


def test_a_legacy_line_matches_the_name_in_either_encoding_and_no_other() -> None:
    patterns = Patterns(read("clé\n".encode("cp1252")))
    assert [patterns.ignores(name, False) for name in ("clé", os.fsdecode(b"cl\xe9"), "clè")] == [True, True, None]


@pytest.mark.parametrize("start", [b"scratch", b"/scratch", b"\0\0\0\0"])
def test_nothing_leaves_a_directory_whose_ignore_file_is_refused(tmp_path: Path, start: bytes) -> None:
    watched = Watched(tmp_path)
    write(watched.top / "out/token.txt")
    write(watched.top / "out/.sporeignore", start + "token.txt\r\n".encode("utf-16-le"))
    assert ".sporeignore has an unknown or mixed encoding" in watched.snapshot().pending["out"]
    assert watched.listing.get("out/token.txt") is None
