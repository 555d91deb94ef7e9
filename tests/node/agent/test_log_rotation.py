"""The agent rotates its log while it runs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

LOGS_THREE_LINES = """
import pathlib, sys
from node.agent.daemon import _logger
from node.base.host import log_file
log_file.LOG_BYTES_MAX = 60
logger = _logger(pathlib.Path(sys.argv[1]))
for word in ("one", "two", "three"):
    logger.error(word)
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "mode", "expected"),
    [
        ("agent.log", "wb", {"agent.log.1": ["one", "two"], "agent.log": ["three", "parent"]}),
        ("spot.log", "ab", {"spot.log.1": ["one", "two"], "spot.log": ["three", "parent"]}),
        ("users.log", "ab", {"users.log": ["one", "two", "three", "parent"]}),
    ],
)
def test_only_the_agents_own_logs_are_rotated(tmp_path: Path, name: str, mode: str, expected: object) -> None:
    with (tmp_path / name).open(mode) as log:
        subprocess.run([sys.executable, "-c", LOGS_THREE_LINES, tmp_path], stderr=log, cwd=ROOT, check=True)
        log.write(b"parent\n")
    texts = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert {file: [line.split()[-1] for line in text.splitlines()] for file, text in texts.items()} == expected
    assert "\0" not in texts[name]
