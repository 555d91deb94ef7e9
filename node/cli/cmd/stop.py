"""`spore stop`: stop the agent after its final flush."""

from pathlib import Path

import click

from node.base.ipc.errors import CommandError
from node.base.render.text import print_to_stderr
from node.cli.options import command, folder_argument
from protocol.errors import Code
lazy from node.commands.workflows.lifecycle import stop_agent

now_option = click.option("--now", is_flag=True, help="Kill the agent without a final flush, for example if it hangs.")


@command("spore stop")
@folder_argument
@now_option
def stop(folder: Path | None, now: bool, directory: Path) -> None:
    """Stop the agent after a final flush.

    Waits until the agent has exited. Exits 1 if the final flush left data unreplicated. That data stays on this disk,
    and the agent replicates it after the next start.
    """
    stopped = stop_agent(folder or directory, now=now)
    if not stopped.was_running:
        print("the agent was not running")
    elif now:
        print("the agent was killed; it replicates its pending data after the next start")
    elif stopped.only_copy and not stopped.safe:  # scripts discard the disk after exit code 0
        message = f"the agent has stopped; keep its disk: {stopped.only_copy}"
        raise CommandError(message, code=Code.UNDER_REPLICATED)
    elif stopped.safe:
        print("the agent has stopped, and all its data is replicated")
    else:
        for reason in stopped.reasons:
            print_to_stderr(f"  {reason}")
        message = "the agent has stopped, but some data may exist only on this disk; `spore start` replicates it"
        raise CommandError(message, code=Code.UNDER_REPLICATED)
