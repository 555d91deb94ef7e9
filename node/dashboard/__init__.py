"""The page that `spore ui` opens: one node and its fleet in a browser, on loopback.

It has no answers of its own. All that it shows and does comes from `node.ipc.interface.AgentApi`, as for the local
socket.

| module | what it does |
|---|---|
| `entrance` | opens the port when somebody asks for an address, and after a restart. All that an agent imports |
| `tokens` | who was given an address, and until when |
| `server` | HTTP: who is let in, the stream |
| `errands` | what a tab asks for or orders, passed through a connection of the local socket |
| `feed` | what all tabs show, asked of the door once, and only while a tab looks. `pace` says how often |
| `verdict` | whether this machine may end |
| `fleet_map`, `pictures` | a fleet of any size on one screen; the charts |
| `files/`, `document` | what the browser gets; the same as one answer |
"""
