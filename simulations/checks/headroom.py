"""The oracle's rule for a save that a node gives up, so that its trainer's next save finds space."""

from dataclasses import dataclass, field

from protocol.values import Digest, Place

MARGIN_SHARE = 8  # the documented eighth of a save; not imported, so that a wrong margin in the product is a violation


@dataclass(slots=True)
class TrainerDisk:
    """The true state of a trainer's saves on its node's disk. The simulated trainer updates it."""

    save_bytes: int
    written_bytes: int = 0  # of the save that is being written
    deleted: set[Digest] = field(default_factory=set)  # the files that the trainer has deleted or replaced
    surplus: set[Digest] = field(default_factory=set)  # those beyond the one deleted save that the node must keep

    def may_give_up(self, place: Place, free_bytes: int) -> bool:
        """Whether the trainer has deleted this file, and needs its space."""
        return place.private and place.digest in self.deleted and self.needs_space_of(place.digest, free_bytes)

    def needs_space_of(self, digest: Digest, free_bytes: int) -> bool:
        return digest in self.surplus or self.lacks_space(free_bytes)

    def lacks_space(self, free_bytes: int) -> bool:
        """Whether the rest of the next save would not fit, with a margin."""
        return free_bytes < self.save_bytes - self.written_bytes + self.save_bytes // MARGIN_SHARE
