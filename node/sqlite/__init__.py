"""Reads consistent states of SQLite databases that other programs are writing.

`snapshot` copies a whole database. `source` finds the changed pages in the `wal` or the `journal`, and `pages` reads
them without a lock. `reset_detection` tells a continued database from a new one, and `page_sample` inserts from
a rewrite. `table_comparison` compares all rows of two states. `copies` queries stored copies.
`node.capture` decides when a database is read, and stores the result.
"""
