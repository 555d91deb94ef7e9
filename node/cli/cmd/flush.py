"""`spore flush`: replicate the data at risk now."""

from pathlib import Path

import click

from node.cli.options import SECONDS, command
from node.ipc.client import Client
from node.ipc.errors import CommandError
from node.render.text import LISTED_MAX, amount, in_bytes, in_time, plain, print_json, print_table
from node.workflows.errors import row_code
from node.workflows.progress import ProgressLine, ReplicationProgress, watching
from protocol.errors import Code

WHY_MAX = 300  # characters in the error line, because the reason may list a thousand open files
FLUSH_SECONDS = 60.0  # for interactive use; on a signal the agent applies its own, shorter limit


@command("spore flush --deadline 5m", wide=True)
@click.option("--deadline", metavar="S", type=SECONDS, default=FLUSH_SECONDS, help="Give up after S (default: 60).")
def flush(deadline: float, directory: Path, as_json: bool) -> None:
    """Replicate all data at risk now, and wait for it.

    Exits 1 if any data is still at risk at the deadline.
    """

    with Client(directory) as client:
        with watching(directory, ProgressLine("flush"), ReplicationProgress()):
            facts = client.ask("flush", deadline_seconds=deadline)
        left = [] if facts["durable"] else client.ask("risk")
    if as_json:
        print_json(facts)
    elif facts["durable"]:
        print("every artifact accepted here is durable on other nodes")
    elif left:
        rows = [(row["name"], in_bytes(row["size"]), row["why"]) for row in left[:LISTED_MAX]]
        print_table(["at risk", "size", "why"], rows, right=["size"])
    if not (facts["durable"] or facts["at_risk"]["artifacts"]) and facts["why"]:
        why = plain(facts["why"])[:WHY_MAX]
        raise CommandError(
            f"some data is not durable ({why}); see `spore risk`", code=row_code(facts, Code.UNDER_REPLICATED)
        )
    if not facts["durable"]:
        left_text = amount(facts["at_risk"])
        raise CommandError(
            f"{left_text}, not durable after {in_time(deadline)}; `spore risk` says why", code=Code.TIMEOUT
        )
