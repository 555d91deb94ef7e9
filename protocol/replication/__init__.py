"""Which copies there should be: what is at risk, what policy wants where, which versions stay.

`acceptance` turns what users make into records, `debts` counts what each still owes to other stores, `repair` does the
same for what lost copies later. `policy` says what belongs into our own store, by `declarations` of users too,
`retention` (with `siblings` and `removals`) which versions go. Nothing is moved here: `protocol.transfers` asks, and
moves. May import `gossip`, `placement` and what lies below. A new reason to want or refuse a copy goes into `policy`. A
new rule of retention goes into `retention`, and into `policy` and `transfers.adoption`: they must not bring back what
it drops. `series` says which numbered checkpoints need only one copy (`keep`); `upkeep.eviction` gives up the others.
`rotation` deletes old checkpoints when the fleet is full, and `lineage` says whether one version descends from another.
`backups` lists what buckets have. `deletion` is the gate through which every rule deletes data.
"""
