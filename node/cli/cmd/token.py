"""`spore token`: create, list, update and revoke join tokens."""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import ask
from node.base.ipc.errors import NoAgentError
from node.base.render.text import in_time, print_listing, print_result, print_table
from node.cli.options import SECONDS, command
from storage import presence
lazy from node.commands.workflows.certificates import OfflineTokens, token_id
lazy from node.config.errors import BadValueError
lazy from node.config.values import read_bytes

TOKEN_SECONDS = 3600.0  # long enough to set up another machine, short enough that a leaked token expires soon

_TERMS = (
    click.option("--ttl", metavar="S", type=SECONDS, default=TOKEN_SECONDS, help="How long it is valid (default: 1h)."),
    click.option(
        "--uses", metavar="N", type=click.IntRange(min=1), default=1, help="How many joins it allows (default: 1)."
    ),
    click.option("--ephemeral", is_flag=True, help="For ephemeral nodes, which are not added to the hosts file."),
    click.option("--role", metavar="ROLE", help="The role of nodes that the hosts file does not list yet."),
    click.option("--guest", is_flag=True, help="For untrusted nodes, with only the rights of --role, --read, --write."),
    click.option("--read", metavar="GLOB", multiple=True, help="The names that a guest may read (repeatable)."),
    click.option("--write", metavar="GLOB", multiple=True, help="The names that a guest may write (repeatable)."),
    click.option("--quota", metavar="SIZE", help="How much all its guests may store (default: 2TB; none with --role)."),
)


def terms_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that describe a new token. `new_token` takes their values."""
    for option in reversed(_TERMS):
        function = option(function)
    return function


# JSON: NewToken
# JSON with `list`: list[TokenRow]
# JSON with `revoke`: TokenRow
# JSON with `update`: TokenQuota
@command(
    "spore token --uses 3 --ttl 10m",
    "spore token --guest --role selfplay --uses 50 --ttl 7d",
    "spore token --guest --read 'model/*' --write 'run7/*'",
    "spore token list",
    "spore token update 3f9a --quota 5TB",
    "spore token revoke 3f9a",
    wide=True,
)
@click.argument(
    "action", metavar="[list|update|revoke]", type=click.Choice(["list", "update", "revoke"]), required=False
)
@click.argument("which", metavar="[ID|TOKEN]", required=False)
@terms_options
def token(action: str | None, which: str | None, directory: Path, as_json: bool, **terms: Any) -> None:
    """Create a token that lets a machine join the cluster.

    Run this on an issuer. Its agent need not be running. The token works at every issuer. `list` shows the tokens of
    all issuers, and `revoke` ends one; the nodes that joined with it stay. `update` changes the quota of a guest
    token, also for the guests that have joined, and needs the agent.
    """
    if (action in ("update", "revoke")) != (which is not None):
        forms = "`spore token`, `spore token list`, `spore token update ID --quota SIZE` or `spore token revoke ID`"
        raise click.UsageError(f"write {forms}")
    if action == "list":
        print_listing(_ask(directory, "tokens"), as_json, _print_tokens)
    elif which is None:
        facts = new_token(directory, **terms)
        print_result(facts, as_json, facts["token"])
        if sys.stdout.isatty() and not as_json:
            print(f"valid for {in_time(terms['ttl'])}: run `spore join TOKEN` on the other machine", file=sys.stderr)
    elif action == "update":
        _update(directory, which, terms, as_json)
    else:
        row = _ask(directory, "revoke_token", token=token_id(which))
        stay = f"; the nodes that joined with it stay: {', '.join(row['nodes'])}" if row["nodes"] else ""
        print_result(row, as_json, f"token {row['id']} is revoked{stay}")


def new_token(
    directory: Path,
    ttl: float,
    uses: int,
    ephemeral: bool,
    role: str | None,
    guest: bool,
    read: tuple[str, ...],
    write: tuple[str, ...],
    quota: str | None,
    tunnel_port: int = 0,
) -> dict[str, Any]:
    """Create a token."""
    if not guest and (read or write or quota):
        raise click.UsageError("--read, --write and --quota need --guest")
    scope = {"guest": True, "read": list(read), "write": list(write), "quota_bytes": _size(quota)} if guest else {}
    stated: dict[str, object] = {} if role is None else {"role": role}
    if tunnel_port:
        stated["tunnel_port"] = tunnel_port
    facts: dict[str, Any] = _ask(directory, "token", ttl_seconds=ttl, uses=uses, ephemeral=ephemeral, **scope, **stated)
    return facts


def _update(directory: Path, which: str, terms: dict[str, Any], as_json: bool) -> None:
    others = {"ttl": TOKEN_SECONDS, "uses": 1, "ephemeral": False, "role": None, "read": (), "write": ()}
    if not terms["quota"] or any(terms[name] != default for name, default in others.items()):
        raise click.UsageError(
            "`spore token update` changes only the quota: write `spore token update ID --quota SIZE`"
        )
    facts = ask(directory, "update_token", token=token_id(which), quota_bytes=_size(terms["quota"]))
    print_result(facts, as_json, f"the guests of token {facts['id']} may now store {facts['quota_bytes'] / 1e9:g} GB")


def _size(text: str | None) -> int | None:
    if text is None:
        return None
    try:
        return read_bytes(text, least=1)
    except BadValueError as error:
        raise click.UsageError(f"--quota: {error.message}. {error.suggestion}") from error


def _ask(directory: Path, request: str, **arguments: Any) -> Any:
    """Ask the agent, or use the issuer's files if it is stopped."""
    try:
        return ask(directory, request, **arguments)
    except NoAgentError:
        if not presence.is_dir(directory / "identity"):
            raise
    answer = getattr(OfflineTokens(directory), request)(**arguments)
    if request == "revoke_token":
        print("the other issuers accept the token until this node's agent runs: `spore start`", file=sys.stderr)
    return answer


def _print_tokens(rows: list[dict[str, Any]]) -> None:
    if not rows:
        print("there are no tokens; `spore invite` creates one")
        return
    headings = ["id", "state", "for", "uses left", "expires in", "issuer", "joined"]
    print_table(headings, [_cells(row) for row in rows], right=["uses left"], spare=["issuer", "joined"])


def _cells(row: dict[str, Any]) -> tuple[object, ...]:
    left = row["expires_at"] - time.time()
    admits = "guests" if row["guest"] else "ephemeral" if row["ephemeral"] else "persistent"
    if row["role"]:
        admits += f" ({row['role']})"
    uses, joined = f"{row['uses_left']} of {row['uses']}", ", ".join(row["nodes"])
    state = row["state"].replace("_", " ")
    return row["id"], state, admits, uses, in_time(left) if left > 0 else None, row["issuer"], joined
