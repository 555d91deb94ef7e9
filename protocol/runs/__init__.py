"""Describes runs, and decides how an attempt starts.

`health` says how a run is doing, from `progress` and from the `reports` that `tracking` writes. `fit` compares its
saves with the cluster. `inputs`, `input_holds`, `local_files` and `resuming` concern the start of an attempt.
"""
