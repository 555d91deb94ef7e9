"""`spore reload`: have the agent read its hosts file and certificates again."""

from pathlib import Path

from node.base.render.text import plain
from node.cli.options import command, folder_argument
lazy from node.commands.workflows.lifecycle import reload_agent


@command("spore reload")
@folder_argument
def reload(folder: Path | None, directory: Path) -> None:
    """Reload the hosts file and the certificates.

    Exits 2 if they are invalid. The agent then keeps its previous configuration.
    """
    waiting = reload_agent(folder or directory)
    print("the agent has reloaded its configuration", *(f"  but {plain(line)}" for line in waiting), sep="\n")
