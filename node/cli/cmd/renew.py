"""`spore renew`: renew this node's certificate."""

import time
from pathlib import Path

from node.cli.options import ask, command
from node.render.text import print_result


@command("spore renew")
def renew(directory: Path, as_json: bool) -> None:
    """Renew this node's certificate now.

    Agents renew their certificates automatically after two thirds of their lifetime. Use this command while rotating
    the certificate authority.
    """
    facts = ask(directory, "renew")
    until, authority = time.strftime("%Y-%m-%d", time.gmtime(facts["not_after"])), facts["certificate"][:16]
    print_result(facts, as_json, f"{facts['node']} has a certificate until {until}, signed by CA {authority}…")
