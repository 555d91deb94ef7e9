"""Observes delivery: compares the files that this node wants with those in its root. It changes no file.

`expected` says what should be at a path, `on_disk` finds what is there, and `causes` explains a difference. `monitor`
schedules these steps, and knows for how long each difference has lasted.
"""
