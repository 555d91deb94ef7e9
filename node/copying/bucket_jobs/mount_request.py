"""Passes another node's request for a mount to the local agent. A mirror's endpoint executes this program."""

import json
import sys
from contextlib import closing, suppress
from pathlib import Path

from node.copying.bucket_jobs.rpc_client import connect_agent
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, EndpointError


def main() -> None:
    try:
        with closing(connect_agent(Path(sys.argv[1]))) as rpc:
            answer = rpc.ask("mount", **json.loads(sys.argv[2]))
    except (ChannelBrokenError, EndpointError) as error:
        answer = {"error": str(error), "passing": isinstance(error, ChannelBrokenError)}
    with suppress(ChannelBrokenError):
        Channel(0, 1).send(answer)
