"""The result of bringing the listing of a watched directory up to date."""

from dataclasses import dataclass, field

from protocol.errors import NO_REASON, Code, Reason

UNREADABLE_CODES = (Code.PERMISSION_DENIED, Code.UNSUPPORTED_FILE, Code.IO_ERROR)  # waiting does not help with these


@dataclass(slots=True)
class Update:
    """The result of one update. Paths are relative to the watched directory."""

    pending: dict[str, Reason] = field(default_factory=dict)  # why the listing lacks a path's current state
    retry_seconds: float = float("inf")  # when one of them may be ready
    trouble: Reason = NO_REASON  # why no snapshot may be committed
    partial: bool = False  # the time or the disk space ran out, so removals were left for later as well
    saved: bool = False  # the listing has a new checkpoint
    scan_seconds: float = 0.0
    checkpoints: set[str] = field(default_factory=set)  # the checkpoint directories that had changes
    withheld: set[str] = field(default_factory=set)  # shares, and the files of a database whose lock is pending
    copies: list[str] = field(default_factory=list)  # the listed `NAME~incomplete` that are not on disk

    def defer(self, path: str, why: Reason, seconds: float) -> None:
        """Report that the listing lacks a path's current state, and ask for another update within `seconds`."""
        self.pending[path] = why
        self.retry_within(seconds)

    def retry_within(self, seconds: float) -> None:
        self.retry_seconds = min(self.retry_seconds, seconds)

    @property
    def unreadable(self) -> dict[str, Reason]:
        """The pending paths that no snapshot will have until somebody acts."""
        return {path: why for path, why in self.pending.items() if why.code in UNREADABLE_CODES}
