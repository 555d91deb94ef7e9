"""Formatting for the CLI and the dashboard: sizes, times, JSON, tables and SVG charts."""

WIDE = "spore.wide"  # the key in click's context `meta` that records `--wide`
