"""Runs a transfer in this process, with the user's permissions and credentials. Workers share its setup code."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from node.copying.bucket_jobs.directions import Direction, direction_of
from node.copying.bucket_jobs.jobs import EVERYTHING, MOVING, Failure, State, TransferJob
from node.copying.bucket_jobs.partition import Partition
from node.copying.bucket_jobs.rpc_client import AgentRateLimiter, AgentRpc
from node.copying.bucket_jobs.runner import TRANSFER_ERRORS, TransferPass
from node.copying.mirror.endpoint.access import Access, login_access
from node.copying.mirror.endpoint.channel import reason
from node.objectstore.locations import Location
from node.objectstore.opening import open_bucket
from node.objectstore.values import RequestControl


@contextmanager
def prepared(
    order: TransferJob, node: str, location: Location, access: Access, rpc: AgentRpc | None, anonymous: bool = False
) -> Iterator[Direction]:
    """Open the bucket and yield the source and destination. With `rpc`, the agent's rate limits apply."""
    with ExitStack() as stack:
        paces: list[Callable[[int], int]] = []
        if order.limit:
            from node.peers.content.throttle import Throttle

            paces.append(Throttle(order.limit).allow)
        if rpc is not None:
            paces.append(stack.enter_context(closing(AgentRateLimiter(rpc.directory, str(location)))))
        control = RequestControl(partial(_through_all, paces), order.patience_seconds, order.streams)
        if order.limit:  # the agent's limits are only for uploads
            control.download_pace = paces[0]
        bucket = stack.enter_context(open_bucket(location, control, anonymous=anonymous))
        stack.callback(control.abort)
        yield stack.enter_context(closing(direction_of(order, node, bucket, access, rpc)))


def _through_all(paces: list[Callable[[int], int]], size: int) -> int:
    """Apply several rate limiters: the first chooses the size, and the others must each grant all of it."""
    size = paces[0](size) if paces else size
    for other in paces[1:]:
        left = size
        while left:
            left -= other(left)
    return size


def run(direction: Direction, node: str, state: State) -> Exception | None:
    """Copy all files, recording progress and failures in `state`. Return the error that aborted it, if any."""
    state.view, state.team, state.phase = direction.view, [node], MOVING
    work = TransferPass(direction, Partition([node], {}, by_name=False), node, state)
    try:
        work.send()
        state.failures = work.close()
    except TRANSFER_ERRORS as error:
        state.failures = [*work.failures(), Failure(EVERYTHING, reason(error), node)]
        return error
    finally:
        work.end()
    return None


def download(location: Location, folder: Path, overwrite: bool = False) -> list[Failure]:
    """Download a URL into a directory, skipping files that are already there. Return the failures."""
    order, state = TransferJob(str(location), os.path.join(folder.absolute(), ""), overwrite=overwrite), State()
    try:
        with prepared(order, "", location, login_access(), None) as direction:
            run(direction, "", state)
    except TRANSFER_ERRORS as error:
        return [Failure(EVERYTHING, reason(error))]
    return state.failures
