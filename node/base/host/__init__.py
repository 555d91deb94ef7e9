"""Helpers for the local machine: atomic file writes, process priority, systemd notification, cloud detection."""
