"""Keeps the token stores of all issuers equal, so that a token works at any of them.

    spore/tokens/DAY/ID/FACT/ISSUER   a token's creation, its revocation or one join; DAY is the day on which it expires

The records contain a salted hash of the secret. An issuer publishes every fact in its store that it does not find in
its manifest, which includes the tokens that were made while its agent was stopped.

The documents of a join that is in the store cannot change whom the token admits. They only show that the join needs no
publishing, so they are verified in the background, and a new join does not wait for all of them.
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from itertools import batched, islice
from typing import TYPE_CHECKING, Any

from node.agent.enrollment.documents import Follower, SignedFolder
from node.peers.pki.token_entries import TTL_SECONDS_MAX, Join, TokenEntry, entry_of, with_facts
from protocol.effects import Report
from protocol.errors import SporeError
from protocol.gossip.documents import TOKENS

if TYPE_CHECKING:
    from node.context.context import AgentContext

DAY_SECONDS = 86_400
TOGETHER_MAX = 100  # facts in one commit; only a store from before tokens were shared has more unpublished ones
POSTPONED_MAX = 500  # stored joins that are verified in one turn, for which a new join may have to wait


class SharedTokens(Follower):
    """Exchanges token facts with the other issuers. On other nodes it does nothing."""

    def __init__(self, context: AgentContext) -> None:
        super().__init__()
        self._context = context
        self._folder = SignedFolder(context, TOKENS)
        self._lock = asyncio.Lock()
        self._trouble = ""
        self._published: dict[str, TokenEntry] = {}  # the merged facts in the manifest, by token
        self._read_days = range(0)  # their days of expiry
        self._ca_pem = b""  # the CAs that verified them
        self._changed_documents: set[str] = set()  # since then
        self._postponed: dict[str, Join] = {}  # the stored joins whose documents are not verified yet, by DAY/ID/FACT

    def on_document(self, name: str) -> None:
        self._changed_documents.add(name.removeprefix(f"{TOKENS}/"))
        self.wake()

    async def follow_tokens(self) -> None:
        while True:
            await self.exchange(POSTPONED_MAX)
            await self.next_change()

    async def exchange(self, postponed_max: int = 0) -> None:
        """Merge the published facts into the store, and publish the missing ones. A failure is logged once."""
        if not self._context.contexts.identity.issuer:
            self._changed_documents.clear()
            self._read_days = range(0)
            return
        trouble = ""
        try:
            async with self._lock:
                changed = set(self._changed_documents)
                self._changed_documents.clear()
                due = set(islice(self._postponed, postponed_max))
                for subfolder in due:
                    del self._postponed[subfolder]
                missing = await asyncio.to_thread(self._merge, changed | due)
                for some in batched(missing, TOGETHER_MAX, strict=False):
                    await asyncio.gather(*(self._folder.publish(name, payload) for name, payload in some))
                if self._postponed:
                    self.wake()
        except (SporeError, OSError) as error:
            trouble = f"the join tokens are not shared with the other issuers: {error}"
        if trouble and trouble != self._trouble:
            self._context.report(Report("warning", "tokens_not_shared", trouble))
        self._trouble = trouble

    def _merge(self, changed: set[str]) -> list[tuple[str, dict[str, Any]]]:
        """Store the published facts, and return the name and payload of each unpublished one."""
        now = time.time()
        today = int(now) // DAY_SECONDS
        days = range(today, today + TTL_SECONDS_MAX // DAY_SECONDS + 2)
        self._read(days, changed)
        postponed = set(self._postponed.values())
        missing = []
        for token_id, entry in self._context.token_store.merge(self._published.items(), now).items():
            if now <= entry.expires_at and entry.expires_at // DAY_SECONDS in days:
                checked = replace(entry, joins=tuple(set(entry.joins) - postponed))
                for fact, part in checked.facts(known=self._published.get(token_id)):
                    name = f"{TOKENS}/{_subfolder(token_id, entry, fact)}/{self._context.node}"
                    missing.append((name, {"id": token_id, **part.fields()}))
        return missing

    def _read(self, days: range, changed: set[str]) -> None:
        """Update `_published`. All days are read after a start, and after a change of the CAs."""
        ca_pem = self._context.contexts.identity.ca_pem
        known_days = set(days).intersection(self._read_days if ca_pem == self._ca_pem else ())
        subfolders = [str(day) for day in days if day not in known_days]
        known_folders = set(map(str, known_days))
        subfolders += [name for name in changed if name.partition("/")[0] in known_folders]
        kept = {key: entry for key, entry in self._published.items() if entry.expires_at // DAY_SECONDS in known_days}
        self._read_days = range(0)  # in case the read fails
        self._postpone_stored_joins(set(days) - known_days)
        payloads = self._folder.read(subfolders, self._postponed)
        self._published = with_facts(kept, filter(None, map(_parse, payloads)))
        self._read_days = days
        self._ca_pem = ca_pem

    def _postpone_stored_joins(self, days: set[int]) -> None:
        for token_id, entry in self._context.token_store.entries().items():
            if entry.expires_at // DAY_SECONDS in days:
                for fact, part in entry.facts(known=replace(entry, joins=())):
                    self._postponed[_subfolder(token_id, entry, fact)] = part.joins[0]


def _subfolder(token_id: str, entry: TokenEntry, fact: str) -> str:
    return f"{entry.expires_at // DAY_SECONDS}/{token_id}/{fact}"


def _parse(payload: Any) -> tuple[str, TokenEntry] | None:
    with suppress(ValueError, TypeError, KeyError):
        return str(payload["id"]), entry_of(payload)
    return None
