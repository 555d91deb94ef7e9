"""Delivers the alerts that `protocol.alerts` decides on, to the webhook or command in this node's own settings."""
