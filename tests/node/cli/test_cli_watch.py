"""The output of `spore watch PATH`."""

import pytest

from node.cli.cmd.watch import _print_watch


def test_a_path_that_cannot_be_read_is_reported_but_one_that_is_being_written_is_not(
    capsys: pytest.CaptureFixture[str],
) -> None:
    pending = [
        {"path": "", "why": "cannot be read (its .sporeignore is not UTF-8 text)", "why_code": "io_error"},
        {"path": "log", "why": "is open for writing", "why_code": "file_in_use"},
    ]
    taken = {"durable": False, "why_code": "io_error", "snapshot": "", "excluded": [], "pending": pending}
    _print_watch({"path": "/out", "name": "out", "excluded": []}, taken)
    warning = "spore: warning: the directory cannot be read (its .sporeignore is not UTF-8 text)\n"
    assert capsys.readouterr().err == warning
