"""Takes a node out of the fleet without losing data.

`drain` replicates everything elsewhere before a planned stop. `sequence` handles flushes, preemption notices and the
final flush, which `evacuation` schedules against a deadline. In every flush, `first_copies` pauses the transfers that
would delay a first copy, and `save_choice` says which save is uploaded first. For `spore safe`, `audits` runs each
`audit`, which asks other holders through `confirmations` and `bulk_checks`. It also runs the `holder_check` of
`spore wait`.
"""
