"""`spore demo`: run a local cluster of real agents through a failure scenario."""

import os

import click

from node.cli.options import command
lazy from node.cli.demo.scenario import run


@command("spore demo --keep")
@click.option("--keep", is_flag=True, help="Leave the cluster running and keep its directory.")
def demo(keep: bool) -> int:
    """Run a local cluster of real agents, and kill some of them.

    Checks the guarantees by inspecting the files on disk. Exits 0 only if all of them hold.
    """
    os.environ.pop("SPORE_TO", None)  # the demo's `spore run` would write to the user's bucket
    return run(keep)
