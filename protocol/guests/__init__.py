"""Guests: nodes whose certificate has a scope. docs/internals/guests.md explains the design.

A guest takes no part in SWIM, gossip or placement. On a member, `gateway` is the only component that exchanges messages
with guests. On a guest, `link` replaces anti-entropy.
"""
