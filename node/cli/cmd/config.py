"""`spore config`: show and change the hosts file of the whole cluster."""

from functools import partial
from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, CommandError
from node.base.render.text import (
    counted,
    moment,
    print_json,
    print_listing,
    print_plain,
    print_result,
    print_table,
    print_to_stderr,
)
from node.cli.options import SECONDS, command, may_prompt, require_yes
from protocol import shell
from protocol.errors import Code
lazy from node.commands.workflows.configuration import ConfigCommands

# The arguments of each action. Those in brackets are optional.
ACTIONS = {
    "show": "[VERSION]",
    "get": "KEY",
    "edit": "",
    "set": "KEY VALUE",
    "unset": "KEY",
    "apply": "[FILE]",
    "diff": "[FILE|VERSION]",
    "history": "",
    "rollback": "[VERSION]",
}
WAIT_SECONDS = 10.0  # gossip takes a second; the rest allows for a node that is reconnecting


# JSON with `set`, `unset`, `edit`, `apply`, `rollback`: ConfigResult
# JSON with `show`: ConfigText
# JSON with `get`: ConfigValue
# JSON with `diff`: ConfigDiff
# JSON with `history`: list[ConfigRow]
@command(
    "spore config get min_copies",
    "spore config set min_copies 3",
    "spore config set hosts.gpu-2.role training",
    "spore config apply distributed_hosts.yaml",
    "spore config rollback",
    wide=True,
)
@click.argument("action", metavar="ACTION", type=click.Choice(list(ACTIONS)), default="show", required=False)
@click.argument("words", metavar="[ARGUMENT]...", nargs=-1)
@click.option("--wait", metavar="S", type=SECONDS, default=WAIT_SECONDS, help="Wait for the live nodes (default: 10s).")
@click.option("--note", metavar="TEXT", help="The reason for a change, for the history.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask before a change that deletes or strands files.")
def config(
    action: str, words: tuple[str, ...], wait: float, note: str | None, yes: bool, directory: Path, as_json: bool
) -> int:
    """Show or change the configuration of all nodes.

    On an issuer, `edit`, `set KEY VALUE`, `unset KEY`, `apply [FILE]` and `rollback [VERSION]` validate and sign a new
    hosts file, which spreads to every node. They exit 1 if a live node does not have it in time. `show [VERSION]`,
    `get KEY`, `diff [FILE|VERSION]` and `history` work on any node. `get` exits 1 if the file does not set the key.
    A change that deletes or strands existing files first prints their number, and asks on a terminal. `diff FILE`
    prints that number too.
    """
    expected = ACTIONS[action].split()
    if not sum(not word.startswith("[") for word in expected) <= len(words) <= len(expected):
        usage = f"{shell.command('spore', 'config', action)} {ACTIONS[action]}".strip()
        raise click.UsageError(f"write `{usage}`")
    if action == "history":
        print_listing(ask(directory, "config_history"), as_json, _print_history)
        return 0
    first = words[0] if words else None
    if action == "show":
        return _print_text(ask(directory, "config", version=first or ""), first is not None, as_json)
    commands = ConfigCommands(directory, wait, note, partial(_confirm, asks=not yes and may_prompt()))
    if action == "get":
        value = commands.get(words[0])
        print_result({"key": words[0], "value": value}, as_json, value)
        return 0
    if action == "diff":
        return _print_diff(*commands.diff(first), as_json)
    facts = getattr(commands, action)(*(words or [None] * len(expected)))
    return _print_change(facts, wait > 0, as_json)


def _warn(effects: list[dict[str, Any]]) -> None:
    for effect in effects:
        print_to_stderr(f"warning: {effect['message']}")


def _confirm(effects: list[dict[str, Any]], asks: bool) -> None:
    _warn(effects)
    if asks:
        require_yes("Publish this change?", "nothing was changed")


def _print_text(facts: dict[str, Any], published: bool, as_json: bool) -> int:
    if as_json:
        print_json(facts)
    else:
        print(facts["published"]["text"] if published else facts["text"], end="")
    return 0


def _print_diff(lines: list[str], effects: list[dict[str, Any]], as_json: bool) -> int:
    if as_json:
        print_json({"differs": bool(lines), "diff": lines, "effects": effects})
    elif lines:
        print(*lines, sep="\n")
    _warn(effects)
    return 0


def _print_history(rows: list[dict[str, Any]]) -> None:
    if not rows:
        print("no configuration has been published; each node uses its own hosts file")
        return
    cells = [(r["version"], r["id"][:8], moment(r["at"]), r["issuer"], r["state"], r["note"]) for r in rows]
    print_table(["version", "id", "time", "issuer", "state", "change"], cells, right=["version"], spare=["time"])


def _print_change(facts: dict[str, Any] | None, waited: bool, as_json: bool) -> int:
    if facts is None:
        print('{"changed": false}' if as_json else "nothing was changed")
        return 0
    is_late = facts["waiting"] and waited
    if as_json:
        print_json(facts)
    if facts["lost"]:
        raise CommandError(facts["lost"], code=Code.CONFLICT)
    if not as_json:
        for warning in (*facts["warnings"], *facts["not_applied"]):
            print_to_stderr(f"warning: {warning}")
        nodes = counted(sum(len(facts[state]) for state in ("have", "waiting", "down")), "node")
        unchanged = "" if facts["changed"] else "nothing was changed; "
        print(f"{unchanged}configuration {facts['version']} is in force on {len(facts['have'])} of {nodes}")
        if facts["down"]:
            print_plain(f"down, and will receive it on return: {', '.join(facts['down'])}")
        if is_late:
            print_plain(f"running without it: {', '.join(facts['waiting'])}; `spore` there says why")
    return EXIT_NOT_ACHIEVED if is_late else 0
