"""`spore ui`: print or open the dashboard's URL, with an SSH tunnel command if needed."""

import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
lazy import tempfile
lazy import webbrowser

import click

from node.base.ipc.address import user_name
from node.base.ipc.client import ask
from node.base.render.text import print_json
from node.cli.options import command
from protocol import shell

BROWSER_SECONDS = 10.0  # how long the redirect file is kept for a browser that is starting


# JSON: DashboardUrl
# JSON with `--close`: DashboardClosed
@command("spore ui --no-browser")
@click.option("--no-browser", is_flag=True, help="Only print the URL.")
@click.option("--close", is_flag=True, help="Revoke your URLs (all URLs, for root or the agent's user).")
def ui(no_browser: bool, close: bool, directory: Path, as_json: bool) -> None:
    """Open this node's dashboard in a browser.

    The dashboard shows whether this machine can be destroyed, the active transfers, and the state of the cluster.
    Without a display, the command prints the URL and an `ssh` command for a tunnel to it.
    """
    facts = ask(directory, "page", close=close)
    if as_json:
        print_json(facts)
    elif close:
        print(f"dashboard URLs revoked: {facts['closed']}")
    else:
        screen = has_screen(os.environ)
        if not screen:
            print(f"On your own machine, run\n\n    {tunnel(facts['port'], os.environ)}\n")
        print(f"{'The dashboard is at' if screen else 'and open'}\n\n    {facts['url']}\n")
        days = round((facts["expires_at"] - time.time()) / 86_400)
        print(f"Anyone with this URL can act as you, for {days} days or until `spore ui --close`.", flush=True)
        if screen and not no_browser:
            _open(facts["url"])


def has_screen(env: Mapping[str, str]) -> bool:
    """Return whether there is a local display. A browser over X11 forwarding is too slow to use."""
    return bool(env.get("DISPLAY") or env.get("WAYLAND_DISPLAY")) and not env.get("SSH_CONNECTION")


def tunnel(port: int, env: Mapping[str, str]) -> str:
    """Return the `ssh` tunnel command. SSH_CONNECTION has the client's address and port, then the server's (ssh(1))."""
    reached = env.get("SSH_CONNECTION", "").split()
    host, ssh_port = reached[2:] if len(reached) == 4 else (socket.gethostname(), "22")
    user = env.get("SUDO_USER") or user_name(os.getuid())
    other_port = ["-p", ssh_port] if ssh_port != "22" else []
    return shell.command("ssh", "-N", "-L", f"{port}:127.0.0.1:{port}", *other_port, f"{user}@{host}")


def _open(url: str) -> None:
    """Open the URL through a private redirect file, because every local user can read a browser's command line.

    The file is in the home directory, because a sandboxed browser has its own /tmp.
    """
    with (
        suppress(OSError, KeyboardInterrupt),  # the URL is already printed
        tempfile.NamedTemporaryFile("w", prefix="spore-ui-", suffix=".html", dir=Path.home()) as file,
    ):
        file.write(f'<!doctype html><title>spore</title><meta http-equiv="refresh" content="0;url={url}">')
        file.flush()
        if webbrowser.open(Path(file.name).as_uri()):
            time.sleep(BROWSER_SECONDS)
