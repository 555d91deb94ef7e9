"""Formatting for the CLI and the dashboard: sizes, times, JSON, tables and SVG charts."""
