"""Finds credentials, and renews them before they expire.

`aws`, `google` and `microsoft` read plain keys themselves. For every other source they import the provider's library
(botocore, google-auth, azure-identity), which takes up to a second and reads the environment of the process.
`renewal` caches the result, and `sources` has what the three share.
"""
