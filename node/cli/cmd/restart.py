"""`spore restart`: stop the agent and start it again."""

from pathlib import Path

from node.cli.cmd.stop import now_option
from node.cli.options import command, folder_argument
lazy from node.commands.workflows.lifecycle import restart_agent


@command("spore restart")
@folder_argument
@now_option
def restart(folder: Path | None, now: bool, directory: Path) -> None:
    """Stop the agent and start it again.

    Use it after an upgrade, or to apply a setting that needs a restart. If the hosts file or the certificate would keep
    the agent from starting, it is not stopped.
    """
    restart_agent(folder or directory, now=now)
    print("the agent is running; `spore logs` shows its log")
