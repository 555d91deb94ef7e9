"""`spore renew`: renew this node's certificate."""

import time
from pathlib import Path

from node.base.ipc.client import ask
from node.base.ipc.errors import NoAgentError
from node.base.render.text import print_result
from node.cli.options import command
lazy from node.commands.workflows.certificates import renew_stopped_issuer


# JSON: Renewal
@command("spore renew")
def renew(directory: Path, as_json: bool) -> None:
    """Renew this node's certificate now.

    Agents renew their certificates automatically after two thirds of their lifetime. Use this command while rotating
    the certificate authority. On an issuer it also works while the agent is stopped, even after the certificate has
    expired.
    """
    try:
        facts = ask(directory, "renew")
    except NoAgentError:
        if (facts := renew_stopped_issuer(directory)) is None:
            raise
    until, authority = time.strftime("%Y-%m-%d", time.gmtime(facts["not_after"])), facts["certificate"][:16]
    print_result(facts, as_json, f"{facts['node']} has a certificate until {until}, signed by CA {authority}…")
