"""How a node goes without losing anything: at leisure, within a deadline, or at once.

`drain` makes a node superfluous before it is stopped. `shutdown` answers flushes, notices and the last flush of all;
when time is short, `evacuation` plans what the last flush sends to whom and in which order, over `flights`. May import
`transfers` and what lies below; `upkeep` and this package know nothing of each other. For `spore safe`, `audits`
proves that other nodes have everything stored here: each `audit` asks them through `confirmations` and `bulk_checks`.
"""
