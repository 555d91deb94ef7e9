"""Reconciles the root with the manifest after a crash, or after one of them was lost, copied or restored.

`catalog` writes the root's description of itself, and `root_import` reads it; start there.
"""
