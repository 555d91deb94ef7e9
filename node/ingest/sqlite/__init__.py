"""Consistent snapshots of SQLite databases that other programs are writing. Start at `scheduler`."""
