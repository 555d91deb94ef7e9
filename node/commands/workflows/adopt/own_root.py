"""Stores the content of this node's own root that has outlived its store, or that no record describes."""

from pathlib import Path

from node.base.ipc.errors import CommandError
from node.commands.workflows.adopt.submit import Delivery
from node.commands.workflows.put.pipeline import Pipeline, Terms
from node.commands.workflows.put.sources import Source
from protocol.errors import NO_REASON, reason_of


def adopt_unknown_content(delivery: Delivery, source: Path) -> None:
    """Put what `spore safe` reports as unknown, if `source` is the agent's root. Raises CommandError."""
    client = delivery.client
    root = str(source.resolve())
    unknown = client.ask("unknown_content", root=root)
    delivery.rows += client.ask("adopt_survivors", root=root)
    sources = [Source(source / row["path"], *row["name"].split("/", 1)) for row in unknown]
    pipeline = Pipeline(client.directory, Terms(), sources, lambda tally: None)
    pipeline.run()
    for number, row in enumerate(unknown):
        outcome = pipeline.outcomes[number]
        facts = {"name": row["name"], "origin": "", "size": row["size"], "newer": ""}
        if isinstance(outcome, CommandError):
            delivery.rows.append(facts | {"copies": 0, "why": reason_of(outcome)})
        else:
            delivery.rows.append(facts | {"copies": outcome["copies"], "why": NO_REASON})
