"""Failure detection: SWIM with Lifeguard over persistent sessions. It never waits for a disk.

`machine` composes the parts, which share a `state`. `probes` ping nodes, `suspicions` times suspects out, and
`incarnation` refutes claims about this node. `dissemination` spreads `claims` along the `rings`, `stale_reports`
verifies deaths reported by returning nodes, `reconnection` dials dead nodes, and `view` stores the state of each node.
"""
