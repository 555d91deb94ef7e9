"""An ignore file is UTF-8. Any other file is refused, and nothing that its rules might exclude is copied."""

import codecs
from pathlib import Path
from random import Random

import pytest

from node.base.files.ignore_text import lines_of
from node.copying.mirror.mirror import Source
from node.copying.mirror.plans import Plan
from tests.support.components import mirrors
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import write

RULES = ("token.txt", "a", "*", "*.pem", "!keep", "/scratch/", "my notes", "\\#a", "clé", "上传", "a\u2028b\x85", "🔑")
COMMENT_BYTES = bytes(set(range(256)) - set(b"\0\r\n"))
NOT_UTF8 = ("clé".encode("cp1252"), "上传".encode("gbk"), "é".encode()[:1], b"a\xed\xa0\x80", b"a\0", b"#\0")
REFUSED = ("token.txt\r\n".encode("utf-16"), "token.txt".encode("utf-16-be"), "clé\ntoken.txt\n".encode("cp1252"))
ADVICE = "is not UTF-8 text; save it as UTF-8"


def random_file(random: Random, rules: list[bytes]) -> bytes:
    """Mix the rules with blank lines and with comments of random bytes."""
    lines = list(rules)
    for _ in range(random.randrange(4)):
        comment = b"#" + bytes(random.choices(COMMENT_BYTES, k=random.randrange(9)))
        lines.insert(random.randint(0, len(lines)), random.choice([comment, comment, b""]))
    line_end = random.choice([b"\n", b"\r\n", b"\r"])
    return random.choice([b"", codecs.BOM_UTF8]) + line_end.join(lines) + random.choice([b"", line_end])


def test_a_file_gives_exactly_its_rules_or_is_refused() -> None:
    random = Random(121)
    for _ in range(500):
        rules = random.choices(RULES, k=random.randrange(5))
        encoded = [rule.encode() for rule in rules]
        content = random_file(random, encoded)
        assert lines_of(content, "the file") == rules, content

        encoded.insert(random.randint(0, len(encoded)), random.choice(NOT_UTF8))
        wide = "\n".join([*rules, "a"]).encode(random.choice(["utf-16", "utf-16-le", "utf-16-be", "utf-32"]))
        for refused in (random_file(random, encoded), wide, content + wide):
            with pytest.raises(OSError, match=f"the file {ADVICE}"):
                lines_of(refused, "the file")


def test_the_rules_for_the_icon_of_macos_keep_their_carriage_return() -> None:
    assert lines_of(b"Icon\r\r\nIcon[\r]\nIcon\r\nb\r\r\n", "the file") == ["Icon\r", "Icon[\r]", "Icon", "b"]


@pytest.mark.parametrize("content", REFUSED)
def test_a_watch_stores_nothing_below_a_refused_file(tmp_path: Path, content: bytes) -> None:
    watched = Watched(tmp_path)
    write(watched.top / "out/token.txt")
    write(watched.top / "out/.sporeignore", content)
    assert f".sporeignore {ADVICE}" in watched.snapshot().pending["out"]
    assert watched.listing.get("out/token.txt") is None


@pytest.mark.parametrize("file", [".gitignore", ".skyignore", "out/.gitignore", "out/.skyignore"])
def test_a_mirror_neither_sends_nor_deletes_below_a_refused_file(tmp_path: Path, file: str) -> None:
    here = mirrors.write(tmp_path / "here", {"out/deep/kept": b"1"})
    tree = Source(str(here), Plan({str(here): []}, "")).tree
    mirrors.mirrored(tree, tmp_path / "there")
    mirrors.write(here, {file: REFUSED[0], "out/deep/token.txt": b"secret"})
    folder = file.rpartition("/")[0]
    tree.scan([folder])
    tree.scan(["out/deep/token.txt"])
    assert "out/deep/token.txt" not in tree.entries
    assert f"{here / file} {ADVICE}" in tree.left[folder]
    mirrors.mirrored(tree, tmp_path / "there")
    assert mirrors.read(tmp_path / "there")["out/deep/kept"] == b"1"
    assert not (tmp_path / "there/out/deep/token.txt").exists()
