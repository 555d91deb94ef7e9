"""The core of spore: decides, and does nothing.

Pure: no I/O, no clock, no global randomness, no asyncio; time and chance are arguments. `node` performs what is decided
here on sockets and disks, `simulations` on fakes, so that both run the same code.

Follow one artifact through it. A file is closed in a watched folder; `node.ingest.ingestor` has its bytes made safe and
hashed (`chunks`) and hands a `Put` (`events`) to `NodeCore.handle` (`replica`). `copies.acceptance` stamps a record
(`clock`, `values`) and emits `Log` and `Commit` (`effects`). When `Durable` comes back (`context`), the record is told
to both ring neighbours (`gossip.news`) and a debt is opened (`copies.debts`): K receipts are owed. `placement.ranking`
orders the stores that may hold it, `transfers.outbound` offers it to the first K. On the other node `transfers.inbound`
reserves room and takes the bytes; what is larger than 1 MiB it mostly fetches by itself, in pieces
(`transfers.swarms`). `transfers.publication` brings them under their name (`names`), commits the holding, and only then
a receipt is sent. Back home the receipt settles the debt, `transfers.release` frees the log entry, and
`copies.retention` looks whether an older version may go. All other nodes hear of the record, too. Where `copies.policy`
wants a copy (by role, pin or broadcast), `transfers.inbound` fetches it though nobody offers it.

The rooms, from above; each imports only from below, and opens with what it decides:

    replica                 composes the rooms: each event and message goes to one handler
    departure, upkeep       leaving without loss; what time and full disks ask for
    transfers               how bytes move
    copies                  which copies there should be
    gossip                  what nodes tell each other
    events, context         what the driver says; what all rooms share
    effects, wire, recent   what the driver does; messages as bytes; the manifest as it was last read
    messages, catalogue     what nodes say; what the manifest is asked
    swim, sketch, placement, links
    chunks, clock, writers  digests; stamps; who counts as one writer
    values, fleet           what all speak of; the hosts file
    names, multimap, meaning

A new message goes into `messages` and `wire.codec`, its handler into the table of `replica`; a new event or effect into
`events` or `effects`. Another default of a kind goes into `fleet`. A new setting goes there, too, and into
`node.config.schema`, which reads it; name it among the later settings in `meaning`, or two releases disagree on one
hosts file, and drop nothing.
A message about who is alive goes into `swim.claims`, `wire.claims` and `swim.machine`.
"""
