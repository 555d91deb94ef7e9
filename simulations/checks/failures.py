"""The classes of the oracle's violations, and which of them block a release."""

from enum import Enum


class Failure(Enum):
    LOSS = "loss"
    WRONG_CONTENT = "wrong content"
    WRONG_SAFE = 'wrong "safe"'  # any claim of copies that do not exist
    NO_COPIES = "missing copies"  # also a cluster that does not converge, because replication depends on that
    HARM = "harm to the user's program"  # also to its files and its disk space
    GROWTH = "unbounded growth"  # a table or a disk that grows with the history, or keeps garbage
    INCOMPATIBILITY = "incompatibility"
    UNCLASSIFIED = "unclassified"  # the consequence is unknown, as with an exception or a broken internal invariant
    WASTE = "waste"  # needless offers, traffic or delay
    NOISE = "noisy alert"  # false, repeated or late
    NO_EFFECT = "no effect"  # a broken internal invariant, in a case on which no code depends

    @property
    def blocks(self) -> bool:
        return self not in (Failure.WASTE, Failure.NOISE, Failure.NO_EFFECT)
