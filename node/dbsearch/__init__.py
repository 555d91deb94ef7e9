"""Single rows of the fleet's databases: which of them have a key, and how many rows each has.

Nothing is indexed and nothing is replicated for it. Whoever asks goes through the newest versions, and has each looked
into by one node that holds it (`search`). That node opens its copy at rest (`copies`); question and answer travel over
the node's port (`questions`).
"""
