"""Who asks a store: found where each provider's own tools look, in their order, and renewed before it expires.

`aws`, `google` and `microsoft` find one `Credential`; `renewal` keeps it fresh; `issuers` asks servers and programs.
Logins that need a browser are left to the provider's command line, which is asked for their result.
"""
