"""The work that commands do in the user's process. `node.cli` parses their arguments and prints their results.

`restore` implements `spore restore`, and `without_agent` the option `--store`. `workflows` has the other commands,
except `spore run`, which is `node.run`.
"""
