"""Forgets the rentals that left long ago, without tombstones.

One control record states the *horizon*, a time 60 days back. Every node drops and refuses the older member rows of
absent rentals, the older control records that describe such hosts, and the older records of tokens, which have expired.

One persistent member advances the horizon daily, after it has read all records. It first gives a new timestamp to each
row that a record or a holding still needs: the row says that an origin was a guest, and of which token. It also
retracts the departed rentals' holdings of content that other nodes have.

Artifacts, tombstones, pins, removals and revocations stay. A rental that returns announces itself like a new one.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from protocol.clock import COUNTER_BITS, stamp_ms
from protocol.effects import Scan
from protocol.events import Declare, Scanned
from protocol.fleet import RESERVED_KIND
from protocol.gossip.documents import TOKENS
from protocol.streams.view import StreamView
from protocol.values import Batch, Holding, Member, NodeId, Record, RecordKey, Rows, number_in
from protocol.walks import FIRST_OP, PAGE, Walk, Walks

DAY_MS = 86_400_000
FORGOTTEN_MS = 60 * DAY_MS  # twice the life of a token; a rental's certificate lasts a week
DEPARTED_MS = 30 * DAY_MS  # a running rental renews its row several times a day
RENEWED_MS = 50 * DAY_MS  # a needed row's new timestamp reaches all nodes long before the horizon passes its old one
PAUSE_MS = 3_600_000  # before the first survey, and between attempts
HORIZON = f"{RESERVED_KIND}/forgotten/horizon"  # meta `before`, in Unix milliseconds
SURVEY_OP = FIRST_OP  # walks use the numbers below it

# The folders of the control records that describe a host, and the component of their names that is the host.
_HOST_AT = {
    "folders": 2,
    "older": 2,
    "originals": 2,
    "renewed": 2,
    "alerting": 2,
    "clock": 2,
    "calls": 2,
    "external": 3,
}
_FOLDERS = (TOKENS, *(f"{RESERVED_KIND}/{word}" for word in _HOST_AT))


def described_host(name: str) -> NodeId:
    """Return the host that a control record describes, or ""."""
    if not name.startswith(_FOLDERS):
        return ""
    components = name.split("/")
    position = _HOST_AT.get(components[1], len(components))
    return components[position] if position < len(components) else ""


@dataclass(slots=True)
class Survey:
    """One pass over all records, at one page per tick."""

    time_ms: int
    needed: set[NodeId] = field(default_factory=set)  # the nodes whose rows must stay
    after: RecordKey | None = None  # where the next page begins; None while a page is being read


class Forgetting:
    """Applies the horizon, and advances it if this node is the first persistent one by name."""

    def __init__(
        self,
        view: StreamView,
        walks: Walks,
        tell: Callable[[Rows], None],
        declare: Callable[[Declare], None],
    ) -> None:
        self._view = view
        self._ctx = view.ctx
        self._members = view.members
        self._walks = walks
        self._tell = tell
        self._declare = declare
        self._survey: Survey | None = None
        self._survey_due_ms = 0
        self._drop_due_ms = 0

    def tick(self) -> None:
        now_ms = self._ctx.now_ms
        stated = self._ctx.current(HORIZON)
        horizon_ms = number_in(stated.meta, "before", 0) if stated else 0
        is_plausible = 0 < horizon_ms <= now_ms - FORGOTTEN_MS + DAY_MS
        if not is_plausible:
            horizon_ms = 0
        if horizon_ms != self._members.horizon_ms or now_ms >= self._drop_due_ms:
            self._members.horizon_ms = horizon_ms
            self._drop_due_ms = now_ms + DAY_MS
            self._drop()
        self._survey_due_ms = min(self._survey_due_ms or now_ms + PAUSE_MS, now_ms + PAUSE_MS)
        if self._survey is None and now_ms >= self._survey_due_ms and self._view.is_up_to_date():
            self._survey_due_ms = now_ms + PAUSE_MS
            self._survey = self._new_survey()
        if self._survey and self._survey.after:
            self._ctx.emit(Scan(SURVEY_OP, self._survey.after, PAGE))
            self._survey.after = None

    # --- on every node ---

    def covers(self, record: Record) -> bool:
        """Whether a control record is forgotten."""
        members = self._members
        if stamp_ms(record.hlc) >= members.horizon_ms:
            return False
        if node := described_host(record.name):
            return members.is_absent_since(node, members.horizon_ms + FORGOTTEN_MS - DEPARTED_MS)
        return record.name.startswith(f"{TOKENS}/")

    def _drop(self) -> None:
        if not self._members.horizon_ms:
            return
        if rows := tuple(filter(self._members.is_forgotten, self._members.rows())):
            self._ctx.commit(Batch(forget_members=rows), lambda: self._members.forget(rows))
        self._walks.advance(Walk([(folder, f"{folder}/") for folder in _FOLDERS], self._drop_records))

    def _drop_records(self, walk: Walk, records: list[Record]) -> None:
        if keys := tuple(record.key for record in records if self.covers(record)):
            self._ctx.commit(Batch(forget_records=keys), lambda: None)
        if not walk.is_done:
            self._walks.advance(walk)

    # --- on the node that advances the horizon ---

    def _new_survey(self) -> Survey | None:
        """Return a survey if one is due. Another node's row must confirm the time, because our clock may be ahead."""
        members = self._members
        own = self._ctx.node
        persistent = [node for node in (own, *members.alive) if not members.is_ephemeral(node)]
        if self._ctx.scope or min(persistent, default="") != own:
            return None
        others = [row for row in members.rows() if row.node != own]
        time_ms = min(self._ctx.now_ms, max((stamp_ms(row.seq) for row in others), default=0))
        if time_ms - FORGOTTEN_MS < members.horizon_ms + DAY_MS:
            return None
        if not any(members.is_absent_since(row.node, time_ms - DEPARTED_MS) for row in others):
            return None
        return Survey(time_ms, after=RecordKey("", -1, ""))

    def on_scanned(self, event: Scanned) -> None:
        survey = self._survey
        if survey is None or event.op != SURVEY_OP:
            return
        retractions: list[Holding] = []
        for record, holdings in event.page:
            if not described_host(record.name):
                survey.needed.add(record.origin)
            survey.needed.update(holding.node for holding in holdings)
            retractions += self._retractions(record, holdings, survey.time_ms)
        if rows := Rows(holdings=tuple(dict.fromkeys(retractions))):
            self._ctx.commit_and_tell(rows, self._tell)
        if not event.last:
            survey.after = event.page[-1][0].key
            return
        self._survey = None
        if event.page:  # a failed read gives an empty last page
            self._advance(survey)

    def _retractions(self, record: Record, holdings: Sequence[Holding], time_ms: int) -> list[Holding]:
        """Retract the departed rentals' replicas of a version, unless they show where its last copies are."""
        members = self._members
        lost = [holding for holding in holdings if not members.counts(holding.node, holding.store)]
        if len(lost) == len(holdings):
            return []
        replicas = [holding for holding in lost if holding.node != record.origin]
        departed = [holding for holding in replicas if members.is_absent_since(holding.node, time_ms - DEPARTED_MS)]
        return [holding._replace(seq=holding.seq + 1, present=False) for holding in departed]

    def _advance(self, survey: Survey) -> None:
        """Renew the needed rows, so that they are departed and not forgotten, and then state the new horizon."""
        seq = (survey.time_ms - DEPARTED_MS - 1) << COUNTER_BITS
        renewed: list[Member] = []
        for row in self._members.rows():
            if row.node in survey.needed and self._members.is_absent_since(row.node, survey.time_ms - RENEWED_MS):
                renewed.append(replace(row, seq=seq))
        rows = Rows(members=tuple(renewed))

        def done() -> None:
            self._tell(rows)
            self._declare(Declare(0, HORIZON, (("before", survey.time_ms - FORGOTTEN_MS),)))

        self._ctx.commit(Batch(rows), done)
