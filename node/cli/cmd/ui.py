"""`spore ui`: the address of the page, and the way there from where the user sits."""

from __future__ import annotations

import os
import shlex
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import click

from node.cli.options import folder_option, json_option
from node.ipc.address import user_name
from node.ipc.client import Client
from node.render.text import plain, print_json

BROWSER_SECONDS = 10.0  # for a browser that has yet to start


@click.command()
@click.option("--no-browser", is_flag=True, help="Only print the address.")
@click.option("--close", is_flag=True, help="Make your addresses void; root and the agent's user: everybody's.")
@folder_option
@json_option
def ui(no_browser: bool, close: bool, directory: Path, as_json: bool) -> None:
    """Open the page of this node in a browser.

    It says whether this machine may end, what moves, and how the fleet is. Without a screen, the address is printed
    with the `ssh` command that leads there.
    """
    with Client(directory) as client:
        facts = client.ask("page", close=close)
    if as_json:
        print_json(facts)
    elif close:
        print(f"addresses that are void now: {facts['closed']}")
    else:
        screen = has_screen(os.environ)
        if not screen:
            print(f"On your own machine, run\n\n    {tunnel(facts['port'], os.environ)}\n")
        print(f"{'The page is at' if screen else 'and open'}\n\n    {facts['url']}\n")
        days = round((facts["expires_at"] - time.time()) / 86_400)
        print(f"Whoever has this address acts as you, for {days} days or until `spore ui --close`.", flush=True)
        if screen and not no_browser:
            _open(facts["url"])


def has_screen(env: Mapping[str, str]) -> bool:
    """A display that SSH forwards is none: a browser is painful over it."""
    return bool(env.get("DISPLAY") or env.get("WAYLAND_DISPLAY")) and not env.get("SSH_CONNECTION")


def tunnel(port: int, env: Mapping[str, str]) -> str:
    """SSH_CONNECTION is the client's address and port, then the server's (ssh(1), ENVIRONMENT)."""
    reached = env.get("SSH_CONNECTION", "").split()
    host, ssh_port = reached[2:] if len(reached) == 4 else (socket.gethostname(), "22")
    user = env.get("SUDO_USER") or user_name(os.getuid())
    other_port = ["-p", ssh_port] if ssh_port != "22" else []
    return plain(shlex.join(["ssh", "-N", "-L", f"{port}:127.0.0.1:{port}", *other_port, f"{user}@{host}"]))


def _open(url: str) -> None:
    """By way of a private file, since every local user can read a browser's command line. It lies in the home folder:
    a browser in a sandbox has a /tmp of its own."""
    import tempfile
    import webbrowser

    with (
        suppress(OSError, KeyboardInterrupt),  # the address is printed
        tempfile.NamedTemporaryFile("w", prefix="spore-ui-", suffix=".html", dir=Path.home()) as file,
    ):
        file.write(f'<!doctype html><title>spore</title><meta http-equiv="refresh" content="0;url={url}">')
        file.flush()
        if webbrowser.open(Path(file.name).as_uri()):
            time.sleep(BROWSER_SECONDS)
