"""The times at which all runs on a machine commit their output and logs, so that they share syncs and transfers."""

BATCH_SECONDS = 1.5  # leaves half a second until other nodes must have the output


def until_batch(at: float) -> float:
    """Return the seconds from a monotonic time until the next batch. A machine's processes share that clock."""
    return BATCH_SECONDS - at % BATCH_SECONDS
