"""Recognizes a trainer's checkpoints, and decides whether they are whole.

`names` judges a file by its path, and `formats` by its content. `frameworks` has the rules for each framework's
directories, and `inspection` applies them. `attempts` and `unclosed` record how a run's command wrote its files.

These rules are heuristics, so the reader, the verifier and the collector must not import this package.
"""
