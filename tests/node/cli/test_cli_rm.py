"""Without a terminal, `spore rm` deletes a whole kind only with `--yes`."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from node.base.ipc.errors import AgentResponseError, CommandError
from node.cli.cmd import rm

BROAD = ("model/", "model", "*", "*/", "*/*", "model/*", "model/**", "model/?*", "m*")


@pytest.mark.parametrize("yes", [False, True])
@pytest.mark.parametrize("pattern", [*BROAD, "model/run/", "model/run-*"])
def test_a_script_needs_yes_to_delete_a_whole_kind(pattern: str, yes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", None)
    asked: list[str] = []
    match = "glob" if "*" in pattern else "prefix"
    row = {"name": "model/run/a", "digest": "00" * 32, "size": 1, "folder": False, "match": match}

    def ask(command: str, **fields: Any) -> dict[str, Any]:
        if command == "rm":
            raise AgentResponseError("there is no such artifact")
        asked.append(command)
        return {"removed": 1, "refused": []}

    client: Any = SimpleNamespace(ask=ask, rows=lambda command, **fields: [row])
    refused = pattern in BROAD and not yes
    with pytest.raises(CommandError, match=r"whole kind.*add --yes") if refused else nullcontext():
        rm._remove(client, pattern, rm._Options(dry_run=False, yes=yes, as_json=True))
    assert asked == ([] if refused else ["rm_listed"])
