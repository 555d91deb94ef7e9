"""The thread that renews the lease of `spore run`."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import CommandError
from node.run.writer import lease as leases

BACK = "the agent is back, and new saves are protected again"


@pytest.mark.parametrize(("holds_until_release", "later"), [(2, []), (3, [BACK])])
def test_responses_after_the_end_of_the_run_are_ignored(
    holds_until_release: int, later: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    asked: list[str] = []
    lease = leases.Lease(
        tmp_path, "run", said.append, revive=pytest.fail, on_taken=pytest.fail, on_response=lambda response: None
    )

    def ask(command: str, **_: object) -> dict[str, object]:
        asked.append(command)
        if len(asked) == 1:
            raise CommandError("no agent")
        if len(asked) == holds_until_release:
            lease.release("done", 0, last=True)
            return {"deadline": 0, "taken_by": "the next writer", "shutdown_warning": "", "shutting_down": False}
        return {"deadline": 0, "taken_by": "", "shutdown_warning": "", "shutting_down": False}

    monkeypatch.setattr(leases, "Client", lambda *_: nullcontext(SimpleNamespace(ask=ask)))
    monkeypatch.setattr(leases, "RETRY_SECONDS", 0)
    lease._renew(stopping=lambda: False)
    assert said == ["new saves are not protected: no agent", *later]
