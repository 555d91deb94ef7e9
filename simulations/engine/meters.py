"""Counts the work of each simulated node. Counting draws no random numbers, so it does not change the trace."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class Meter:
    """The totals of one node. Bytes are counted before TLS and TCP."""

    messages: Counter[str] = field(default_factory=Counter)  # sent, by type
    control_bytes: int = 0  # of those messages
    sent_bytes: int = 0  # of artifacts
    received_bytes: int = 0
    commits: int = 0  # groups, as `GroupCommitter.groups` counts them
    rows: int = 0  # the records and holdings in those groups
    peak_disk_bytes: int = 0
