"""Replicates live databases and logs as streams of changed pages. docs/internals/live-files.md explains the design."""
