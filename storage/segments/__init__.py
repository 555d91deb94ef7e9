"""Segments: the changed pages of a live database or log, and their assembly into the file."""
