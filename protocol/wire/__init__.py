"""Encodes and decodes messages. Decoding is bounded and validated, and tolerates fields of later releases.

`codec` encodes each message of `protocol.messages`, using `rows`, `claims` and `tables` for their contents and `fields`
to validate single values. A new message needs an entry in the table of `codec`.
"""
