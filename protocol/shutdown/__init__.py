"""Takes a node out of the fleet without losing data.

`drain` replicates everything elsewhere before a planned stop. `sequence` handles flushes, preemption notices and the
final flush, which `evacuation` schedules against a deadline using the estimates of `in_flight`. For `spore safe`,
`audits` runs each `audit`, which asks other holders through `confirmations` and `bulk_checks`.
"""
