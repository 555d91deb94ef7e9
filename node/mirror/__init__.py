"""Folders moved at a user's word: `spore mirror`, `fetch` and `send`. Nothing here makes or changes an artifact.

All three are the same two `ends` on a `connection`. The near end runs in the user's own process, the far end in a
process that sshd or an agent starts. Agents only carry the bytes.

| in the user's process | |
|---|---|
| `addresses`, `plans`, `tasks` | what is to go where: as typed, as kept, as other tools' files say it |
| `patterns`, `rules` | what is ignored |
| `notifications`, `mirror`, `lane` | what has changed; when it is sent; one destination |
| `registry` | which mirrors there are, and how they stand |
| `targets`, `runs` | where `spore send` goes, and what it takes along |

| in the agent | |
|---|---|
| `tunnels`, `rights` | the way between two nodes; what its far end may touch |
| `outputs` | what jobs have left in the workspace |
| `deliveries`, `courier` | a kind's `send_to` |
"""
