"""`spore plan --hosts`, which needs no agent."""

from pathlib import Path

import pytest

from protocol.errors import Code
from tests.support.components.command_line import directory_fixture, printed, spore  # noqa: F401 - a fixture
from tests.support.error_codes import printed_code

HOSTS = """cluster: fleet
hosts:
  a: {address: "127.0.0.1:1", issuer: true}
  b: {address: "127.0.0.1:2"}
  c: {address: "127.0.0.1:3"}
  desk: {address: "127.0.0.1:4", excluded: true}
"""


@pytest.fixture
def hosts(directory: Path) -> Path:
    (directory / "planned.yaml").write_text(HOSTS)
    return directory / "planned.yaml"


@pytest.mark.parametrize("words", [["game/b/games/1.db"], ["model/best.pth", "--origin", "b"]])
def test_the_origin_and_an_excluded_node_do_not_count(hosts: Path, words: list[str]) -> None:
    facts = printed("plan", *words, "--hosts", hosts)
    assert {holder["node"] for holder in facts["holders"] if holder["counts"]} == {"a", "c"}
    holders, skipped = spore("plan", *words, "--hosts", hosts).stdout.split("\n\n")
    assert "2 receipts" in holders
    assert "desk" in skipped


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["typo/a"], Code.UNKNOWN_KIND),
        (["model/a", "--origin", "typo"], Code.UNKNOWN_NODE),
        (["game"], Code.INVALID_NAME),
    ],
)
def test_a_wrong_argument_is_refused(hosts: Path, words: list[str], code: Code) -> None:
    result = spore("plan", *words, "--hosts", hosts)
    assert (result.exit_code, printed_code(result.stderr)) == (2, code)
