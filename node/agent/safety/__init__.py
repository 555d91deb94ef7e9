"""Gathers the evidence for `protocol.verdict.decide`, and helps other nodes gather theirs.

inspection   one complete check of this node: store, files, copies and buckets
files        matches the files on disk to recorded versions
backups      has buckets confirm, or take, what the fleet lacks
group        asks the other nodes of `spore safe --with`
holding      checks our files when another node asks whether we still hold them
"""
