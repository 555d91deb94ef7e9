"""The bytes of artifacts: made safe, received, published, found again, given up.

`depot` is the whole of it for the agent. `safekeeping` makes a user's bytes safe, `staging` gathers what arrives, chunk
by chunk, `publication` gives it its final name, `private` keeps what has none. `recognition` says whether a file still
has its bytes, `room` whether there is space. Knows neither the manifest nor the log: it is handed what it needs of
them.
"""
