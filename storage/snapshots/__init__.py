"""The format of a watched directory's snapshots; docs/internals/formats.md specifies it.

A snapshot is an `index` that refers to parts by number. The `listing` is a stack of layers of `entries`, and each file
entry lists the ranges of parts that make up its content. Small files share `packs`. This package does no I/O.
"""
