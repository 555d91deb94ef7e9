"""Copies outside the fleet: when they are due, which node makes them, and how.

On a schedule: `schedules` reads cron's five fields, `copying` decides whether this node makes an occurrence, `run`
makes it over SSH and `notes` says what it has verified.

In buckets, begin with `buckets`, which has an `uploads` for each. That keeps a `backlog` of versions, knows from
`company` who else uploads, and notes in the `ledger` what is there. `sending` brings the bytes to `bucket_copy`, which
writes the `objects`. `outputs` makes the folder whose files go there.
"""
