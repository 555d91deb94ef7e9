"""Finds the difference of two large sets with little traffic, using rateless invertible Bloom lookup tables.

`fingerprints` turns rows into items, `cells` and `sketch` sum them, `differences` decodes the difference, and `batches`
vectorizes both steps. `protocol.gossip.anti_entropy` decides when to compare.
"""
