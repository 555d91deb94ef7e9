"""The subprocess that copies artifacts to one `send_to` target: it downloads each to a temp directory and sends that.

The target therefore gets the stored version, even if the user's files have changed since. The job arrives as JSON on
standard input, and one result line is printed per artifact. Exits 1 if the target is unreachable.
"""

import json
import shutil
import sys
from itertools import groupby
from pathlib import Path
from typing import Any

from node.base.ipc.errors import CommandError
from node.base.render.text import LISTED_MAX
from node.commands.workflows.get.download import fetch
from node.commands.workflows.mirror_output import note
from node.copying.mirror.connection import connect, paced, this_login
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, EndpointError, reason
from node.copying.mirror.endpoint.sender import Sender, SyncOptions
from node.copying.mirror.endpoint.tree import Tree
from node.copying.mirror.targets import recipient_of
from node.copying.mirror.wandb_artifacts import artifact_warnings
from protocol.fleet import Ssh, Target
from protocol.names import called, is_folder, path_in
from storage.portable.file_locks import locked
from storage.portable.walk import make_deletable


def main() -> None:
    order = json.load(sys.stdin)
    outbox = Path(order["directory"]).resolve() / "outbox" / order["name"]
    outbox.parent.mkdir(mode=0o700, exist_ok=True)
    with locked(outbox.parent / f".{outbox.name}.lock"):  # the worker of a killed agent may still be running
        try:
            _deliver_all(order, outbox)
        except (ChannelBrokenError, EndpointError) as error:
            print(json.dumps([None, str(error), 0]))
            sys.exit(1)
        finally:
            _clear(outbox)


def _deliver_all(order: dict[str, Any], outbox: Path) -> None:
    directory, stated = Path(order["directory"]), order["target"]
    recipient = recipient_of(
        order["name"], Target(**stated | {"ssh": stated["ssh"] and Ssh(**stated["ssh"])}), directory
    )
    request = {"do": "receive", "who": this_login(), "source": order["cluster"], "shared": True}
    request |= {"name": "", "file": False, "mode": 0o755}
    paths = [path_in(name) for name, _ in order["artifacts"]]
    for first, numbers in groupby(range(len(paths)), lambda at: paths[at].split("/")[0] * ("/" in paths[at])):
        address = recipient.place_of(first)
        with connect(address, directory, paced(order["bytes_per_second"])) as channel:
            channel.open(request | {"path": address.path})
            for number in numbers:
                why, kept = _deliver(order, number, outbox, paths[number].removeprefix(f"{first}/"), channel)
                print(json.dumps([number, why, kept]), flush=True)


def _deliver(order: dict[str, Any], number: int, outbox: Path, path: str, channel: Channel) -> tuple[str, int]:
    record_name, size = order["artifacts"][number]
    name = called(record_name)
    try:
        _clear(outbox)
        (outbox / path).parent.mkdir(parents=True)
        if shutil.disk_usage(outbox).free - size < order["free_bytes_min"]:
            raise OSError(f"not enough free space for a temporary copy in {outbox}")
        fetch({"name": name + "/" * is_folder(record_name)}, str(outbox / path), Path(order["directory"]))
    except (CommandError, OSError) as error:
        return f"{name}: {reason(error)}", 0
    tree = Tree(str(outbox))
    tree.scan()
    for warning in artifact_warnings(tree.root, tree.root, tree.entries)[:LISTED_MAX]:
        note(f"{name}: {warning['why']}")  # standard error is the agent's log
    outcome = Sender(channel, tree, SyncOptions()).batch()
    return next((f"{left}: {why}" for left, why in (tree.left | outcome.left).items()), ""), len(outcome.kept)


def _clear(outbox: Path) -> None:
    make_deletable(outbox)
    shutil.rmtree(outbox, ignore_errors=True)
