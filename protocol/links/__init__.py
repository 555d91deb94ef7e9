"""Pure logic for network links, which the agent uses directly.

`egress` shares the uplink among transfers, `breakers` tracks failing transports, and `block_delta` and `xor_delta`
decide how to send a changed chunk as a delta. `parallelism` chooses the number of connections for a large file,
and `concurrency` adapts a number of requests to their throughput. `tables` bounds what a node remembers about its
peers.
"""
