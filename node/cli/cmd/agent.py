"""`spore agent`: run the agent in the foreground."""

from pathlib import Path

from node.base.host.fast_start import importing_agent
from node.base.ipc.startup import Starting
from node.cli.options import command, folder_argument


@command("spore agent ~/.spore")
@folder_argument
def agent(folder: Path | None, directory: Path) -> int:
    """Run the agent in the foreground.

    SIGTERM or SIGINT stops the agent after a final flush. A second signal, at least a second later, stops it
    immediately. SIGHUP reloads the hosts file, and SIGUSR1 is a preemption notice. The agent raises its limit of open
    files to 65,536, or to the hard limit.
    """
    place = folder or directory
    with Starting(place) as starting:
        with importing_agent():
            from node.agent.daemon import run  # not lazy, because the block must contain the whole import

        return run(place, starting)
