"""The fast path of an audit, for digests that are safe if all their recorded holders confirm their copies.

That is nearly every digest, so their records are not read. If a holder denies having a copy or does not answer, the
digest returns to the audit's detailed path.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import islice

from protocol.placement.ranking import PlacementCandidate
from protocol.shutdown.confirmations import Confirmations
from protocol.values import Digest, NodeId


class BulkChecks:
    """Counts the holders that have yet to confirm their copy of each digest."""

    def __init__(self, questions: Confirmations) -> None:
        self.questions = questions
        self.proven: dict[Digest, bool] = {}  # whether a persistent node is among those that confirmed it
        self._missing: dict[Digest, int] = {}
        self._lasting: dict[Digest, None] = {}
        self._asked: dict[NodeId, dict[Digest, None]] = {}

    def __len__(self) -> int:
        return len(self._missing)

    def add(self, digests: Sequence[Digest], holders: Sequence[PlacementCandidate]) -> None:
        self._missing |= dict.fromkeys(digests, len(holders))
        if not all(candidate.ephemeral for candidate in holders):
            self._lasting |= dict.fromkeys(digests)
        for candidate in holders:
            self._asked.setdefault(candidate.node, {}).update(dict.fromkeys(digests))
            self.questions.ask(candidate.node, *digests)

    def on_answer(self, node: NodeId, asked: Iterable[Digest], held: Collection[Digest]) -> list[Digest]:
        """Count a holder's confirmations. Returns the digests that it was asked about and does not have."""
        waiting, missing, denied = self._asked.get(node, {}), self._missing, []
        for digest in asked:
            if digest not in waiting:
                continue
            del waiting[digest]
            if digest not in missing:
                continue
            if digest not in held:
                del missing[digest]
                denied.append(digest)
            elif missing[digest] > 1:
                missing[digest] -= 1
            else:
                del missing[digest]
                self.proven[digest] = digest in self._lasting
        return denied

    def take_unanswered(self, limit: int, *, only_silent: bool) -> list[Digest]:
        """Stop waiting for up to `limit` unconfirmed digests, and return them for individual checks."""
        taken: list[Digest] = []
        for node, waiting in self._asked.items():
            if not only_silent or self.questions.is_silent(node):
                for digest in list(islice(waiting, limit - len(taken))):
                    del waiting[digest]
                    taken += [digest] if self._missing.pop(digest, 0) else []
        return taken
