"""Finds credentials in the same places and order as each provider's own tools, and renews them before they expire.

`aws`, `google` and `microsoft` each find a `Credential`, `renewal` refreshes it, and `issuers` queries servers and
programs. Logins that need a browser are delegated to the provider's CLI.
"""
