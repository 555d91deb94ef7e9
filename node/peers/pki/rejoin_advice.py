"""Tells the operator how a node gets a new certificate with the rights that it had.

The issuer grants whatever a token allows, and a plain `spore token` admits a persistent member. The advice for any
other node must therefore state the token's options.
"""

from pathlib import Path

from node.config import inspect_file
from node.config.stored_role import stored_role
from node.peers.pki.certificates import CertificateFacts
from protocol import shell
from protocol.placement.roles import guest_options


def rejoin_advice(directory: Path, facts: CertificateFacts, is_running: bool = False) -> str:
    """Return the steps for a node whose certificate has expired or is rejected."""
    token = shell.command("spore", "token", *_token_options(directory, facts))
    # Without `--anew`, a guest presents its certificate, and so keeps its name under another token.
    join = shell.command("spore", "join", "TOKEN", directory, *([] if facts.scope else ["--anew"]))
    if is_running and not facts.scope:
        return f"run `{token}` on an issuer; then run `spore stop`, `{join}` and `spore start` here"
    return f"run `{token}` on an issuer; then run `{join}` here"


def _token_options(directory: Path, facts: CertificateFacts) -> list[str]:
    if not facts.ephemeral:
        return []
    try:
        role = stored_role(directory)
    except OSError:
        role = ""
    if facts.scope is not None:
        return guest_options(facts.scope, role, inspect_file(directory).fleet)
    return ["--ephemeral", "--role", role] if role else ["--ephemeral"]
