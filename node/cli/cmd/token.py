"""`spore token`: create a join token."""

import sys
from pathlib import Path

import click

from node.cli.options import SECONDS, ask, command
from node.ipc.errors import NoAgentError
from node.render.text import in_time, print_json

TOKEN_SECONDS = 3600.0  # long enough to set up another machine, short enough that a leaked token expires soon


@command("spore token --uses 3 --ttl 10m")
@click.option("--ttl", metavar="S", type=SECONDS, default=TOKEN_SECONDS, help="How long it is valid (default: 1h).")
@click.option(
    "--uses", metavar="N", type=click.IntRange(min=1), default=1, help="How many joins it allows (default: 1)."
)
@click.option("--ephemeral", is_flag=True, help="For ephemeral nodes, which need not be in the hosts file.")
def token(ttl: float, uses: int, ephemeral: bool, directory: Path, as_json: bool) -> None:
    """Create a token that lets a machine join the cluster.

    Run this on an issuer. Its agent need not be running.
    """
    try:
        facts = ask(directory, "token", ttl_seconds=ttl, uses=uses, ephemeral=ephemeral)
    except NoAgentError:
        if not (directory / "identity").is_dir():
            raise
        from node.workflows.certificates import create_token

        facts = create_token(directory, ttl, uses, ephemeral)
    if as_json:
        print_json(facts)
        return
    print(facts["token"])
    if sys.stdout.isatty():
        print(f"valid for {in_time(ttl)}: run `spore join TOKEN DIR` on the other machine", file=sys.stderr)
