"""Selects and observes users' files: ignore rules, relative paths, change notifications and open writers."""
