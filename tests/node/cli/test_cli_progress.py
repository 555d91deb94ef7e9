"""The replication progress that `put --wait`, `wait`, `flush` and `safe` show."""

from types import SimpleNamespace
from typing import Any

from node.cli.cmd.put import _Display
from node.commands.workflows.progress import Position, ProgressLine, ReplicationProgress, uploading
from node.commands.workflows.put.pipeline import Terms
from node.commands.workflows.put.sources import Source

LIMITED = "limited to 1.0 MB/s by the hosts file"


def scripted(*responses: Any) -> Any:
    """Return a client that returns these responses in order."""
    remaining = iter(responses)
    return SimpleNamespace(ask=lambda command, **arguments: next(remaining))


def progress(done: int, total: int) -> dict[str, Any]:
    return {"artifacts": 1, "copies": 0, "bytes_done": done, "bytes_total": total, "why": LIMITED}


def test_a_waiting_put_shows_replicated_bytes_and_the_limit() -> None:
    display = _Display(Terms(2), ProgressLine("put"))
    display.tally.files, display.tally.oldest = 1, Source(None, "model", "a")
    display.tally.read_bytes = display.tally.total_bytes = 100
    assert display.ask(scripted({"node": "n", "wal": {"waits_seconds": 0}}, progress(30, 200))) == Position(
        30, 200, why=f"a: 0 of 2 copies, {LIMITED}"
    )


def test_backlog_progress_keeps_counting_artifacts_that_finished() -> None:
    poll, client = ReplicationProgress(), scripted(progress(10, 300), progress(20, 100))
    assert [poll(client), poll(client)] == [Position(10, 300, why=LIMITED), Position(220, 300, why=LIMITED)]


def test_upload_progress_adds_up_the_buckets_and_names_a_failure() -> None:
    bucket = {"url": "s3://bucket", "waiting": {"artifacts": 1, "bytes": 10}, "sent_bytes": 3, "why": ""}
    client = scripted({"external": [bucket, {"host": "ssh"}, bucket]}, {"external": [bucket | {"why": "denied"}]})
    assert uploading(client) == Position(6, why="2 artifacts, 20 B, not backed up yet")
    assert uploading(client) == Position(3, why="denied")
