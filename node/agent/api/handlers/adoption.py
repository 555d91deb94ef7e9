"""Adds the records of streams to the manifest, for `spore adopt` and for a new node that continues from a bucket."""

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING, Any

from node.agent.agent import Agent
from node.agent.api.handlers.backup import HINT
from node.agent.api.handlers.put import as_adoption_error
from node.agent.api.lookup import ask_core
from node.backup.streams.archive import Inventory
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.routes import Size, owner_command, reads_all_names
from node.reader.backups.ssh_index import noted
from protocol import events as e
from protocol import shell
from protocol.composites import is_index
from protocol.errors import NO_REASON, Code, Reason, SporeError
from protocol.holds import hold_of
from protocol.names import called, is_composite
from protocol.retention.backup_controls import known_controls, newest_controls, stream_or_run_of
from protocol.retention.live_expiry import is_too_old
from protocol.streams.lease_record import LEASES
from protocol.streams.pruning import was_expired
from protocol.transfers.adoption import Availability
from protocol.values import NO_DIGEST, Record, State
from protocol.wire.fields import WireError
from protocol.wire.rows import pack_record, unpack_record

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import AdoptedStream, RecordStanding, UnsafeHold
    from node.base.ipc.json_types.commands import AdoptionRow

RECORDS_AT_ONCE = 500  # per commit: about 30 ms of work for the event loop


@dataclass(frozen=True)
class AdoptionHandler:
    """Handles the requests `adopt_records`, `adopt_survivors` and `adopt_stream`."""

    agent: Agent

    @owner_command  # Like `missing`, for the records of streams. Adds those whose content the cluster has.
    @reads_all_names
    async def adopt_records(
        self,
        records: list[Any],  # records as lines of a snapshot document
        left_ms: Size = 0,  # as for `missing`
    ) -> list[RecordStanding]:
        """Record the parts whose content the fleet has, and control records. Returns the standing of each."""
        known = [_checked(noted(line) if isinstance(line, str) else None) for line in records]
        verdicts = [self._judge(record, left_ms) for record in known]
        await self._record([r for r, (standing, _) in zip(known, verdicts, strict=True) if standing == "recorded"])
        return [{"standing": standing, "why": why} for standing, why in verdicts]

    def _judge(self, record: Record, left_ms: int) -> tuple[str, Reason]:
        core = self.agent.core
        if record.name.startswith(LEASES) and core.adoption.is_forgotten(record, left_ms):
            return "gone", NO_REASON
        if not is_composite(record.name):
            return "there" if self._displaces_writer(record) else "recorded", NO_REASON
        standing, _, why = core.adoption.judge(record, left_ms)
        if standing is Availability.MISSING and not core.ctx.knows_record(record) and core.adoption.has_content(record):
            return "recorded", NO_REASON
        if standing is Availability.GONE and is_index(record.name) and core.streams.retirements.covers(record):
            stream = called(record.name)
            snapshots = core.streams.snapshots(stream)
            is_lost = bool(snapshots) and not any(map(core.streams.is_available, snapshots))
            is_back = was_expired(core.streams, stream) and not is_too_old(core.streams, record)
            if is_lost or is_back:  # the latter after `expire_after` was raised
                return "retired", why
        return str(standing), why

    def _displaces_writer(self, record: Record) -> bool:
        """Whether this is a lease of a run that is live in this cluster. Its writer would stop."""
        run = record.name.removeprefix(LEASES).partition("/")[0]
        return record.name.startswith(LEASES) and self.agent.runs.live_node(run) != ""

    async def _record(self, records: list[Record]) -> None:
        for batch in batched(records, RECORDS_AT_ONCE, strict=False):
            await ask_core(self.agent, partial(e.AdoptRecords, records=batch))

    @owner_command  # Stores the replicas that have outlived this node's store, if no live node has their data.
    async def adopt_survivors(
        self,
        root: str,  # a real path; nothing happens unless it is this node's root
    ) -> list[AdoptionRow]:
        own_root = await asyncio.to_thread(self.agent.store.root.resolve)
        return await self.agent.absent_content.adopt_root() if root == str(own_root) else []

    # On a node without peers, adds the snapshots that its buckets have of a stream, and copies its holds and lease in
    # both directions. Fails if a bucket cannot be listed.
    @owner_command
    async def adopt_stream(
        self,
        name: str,  # the stream, such as `watch/run7`
    ) -> AdoptedStream:
        """Record the snapshots that this node's buckets have of a stream. No content is downloaded.

        The stream's holds and lease are copied in both directions.
        """
        core = self.agent.core
        taking = [uploads for uploads in self.agent.external.buckets.each.values() if uploads.takes_stream(name)]
        if not taking:
            raise ApiError(f"no bucket of this node takes {name}; {HINT}", EXIT_USAGE)
        if not core.backlog.is_alone:
            adopt = shell.command("spore", "adopt", taking[0].storage.url)
            why = f"this node has peers, which need copies of {name}; run `{adopt}`"
            raise ApiError(why, EXIT_USAGE)
        indexes: list[Record] = []
        unsafe: list[UnsafeHold] = []
        damages: list[str] = []
        warnings: list[str] = []
        for uploads in taking:
            with as_api_error(SporeError):
                snapshots, damage = await uploads.streams.snapshots(name)
                inventory = await uploads.streams.exchange_controls(name)
            ancestry = {record.key: record for each in snapshots for record in each.ancestry}
            records = {record.key: record for each in reversed(snapshots) for record in each.records}
            if any(called(record.name) != name for record in records.values()):
                raise ApiError(f"{uploads.storage.url} has another stream in the place of {name}", code=Code.CONFLICT)
            unsafe += self._unsafe_holds(name, inventory)
            damages += filter(None, [damage])
            warnings += [f"a hold or rollback of {name} cannot be read: {key}" for key in inventory.unreadable_controls]
            stored = filter(inventory.locate, map(_checked, records.values()))
            controls = newest_controls(inventory.controls.values())
            # Holds come first, because a held snapshot may be retired.
            await self._record([record for record in controls if not self._displaces_writer(record)])
            uploads.streams.adopted(list(stored))  # first, so that no record looks lost
            await self._record([*map(_checked, ancestry.values()), *records.values()])
            indexes += [each.index for each in snapshots]
        kept = {index.key for index in indexes if not core.streams.retirements.covers(index)}
        return {
            "found": bool(kept),
            "snapshots": len(kept),
            "unsafe_holds": unsafe,
            "damage": "; ".join(damages),
            "warnings": warnings,
        }

    def _unsafe_holds(self, stream: str, inventory: Inventory) -> list[UnsafeHold]:
        """List this node's active holds whose snapshots the bucket may still lose."""
        rows: list[UnsafeHold] = []
        for record in known_controls(self.agent.core.streams, stream):
            hold = hold_of(record)
            if hold is None or record.origin != self.agent.node or not hold.is_active(self.agent.now_ms()):
                continue
            if why := inventory.why_not_held(record):
                rows.append({"snapshot": str(hold.position), "why": why})
        return rows


def _checked(record: Record | None) -> Record:
    """Return a stream's record if every peer would accept it. Raises ApiError."""
    with as_adoption_error():
        if record is None or record.state is not State.LIVE:
            raise WireError("it is malformed")
        if not (is_composite(record.name) or (stream_or_run_of(record.name) and record.digest == NO_DIGEST)):
            raise WireError(f"{record.name} does not belong to a stream")
        return unpack_record(pack_record(record))
