"""What is looked after though nothing happened: time passes, disks fill, hosts files change.

`sweep` reads every record in turn and finds what events missed. `eviction` gives up copies, `mates` finds out who
shares our root, `scrub_round` says which file is to be read again, `advice` what `spore recommend` answers. May import
`transfers` and what lies below.
"""
