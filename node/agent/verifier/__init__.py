"""Observes whether data is safe, at the moment that spore is about to say so.

- `directory` walks a watched directory, and compares it with the stored listing that a restore would use.
- `root` walks the root, and finds the content that the manifest does not know.
- `copies` has every part confirmed by its holders, which answer with `holding`, or by a bucket (`backups`).

The package uses no event, cache or guess of change detection, and `tests/meta/test_layers.py` limits its imports.
`node.agent.safety` repairs what it finds and calls it again. `protocol.verdict.decide` gives the answer.
"""
