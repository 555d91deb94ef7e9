"""The reader: finds records and content in roots and downloaded backups, with no agent, manifest or hosts file.

It never writes. It identifies content by its hash, so times, modes and hard links do not matter, and damage costs only
the lines and files that it touches. It imports no heuristic; `tests/meta/test_layers.py` enforces that.

`catalog` is the format in which a root describes itself. `store.Reader` combines any number of directories, `content`
reads and hashes their files, and `unnamed` finds the snapshots that nothing describes.
"""
