"""`spore start`: start the agent in the background."""

from pathlib import Path

from node.cli.options import command, folder_argument
lazy from node.commands.workflows.background import PEERS_SECONDS, ensure_agent


@command("spore start")
@folder_argument
def start(folder: Path | None, directory: Path) -> None:
    """Start the agent in the background.

    Waits until the agent answers, and does nothing if it is running already. Uses the systemd unit if one is installed.
    """
    running = ensure_agent(folder or directory, PEERS_SECONDS)
    print(f"the agent {'is running' if running.started else 'was running already'}; `spore logs` shows its log")
