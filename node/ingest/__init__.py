"""From a file below the root to an accepted artifact.

`watches` hears the kernel; `scan` reads folders always, since the kernel does not tell everything; `watcher` joins both
and waits until nobody writes a file any more (`stability`). `intake` hands it to the depot and the core. A live SQLite
database is recognised by `stability`, gets its turn in `databases` and is copied by `snapshot`; another format of live
databases begins in these three. When a checkpoint's folder is complete is told by the rules in `writers`, and by the
`formats` of its files.
"""
