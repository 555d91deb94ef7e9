"""One blocking, thread-safe client for the object stores `s3://`, `gs://` and `az://`.

- `locations` parses URLs. It has no heavy imports, so the config loader can use it.
- `opening` and `configured` build a `Bucket` from a URL, the environment and the hosts file.
- `bucket` is the common interface, and `values` has its types and errors.
- `s3`, `gcs` and `azure` implement it with the vendors' SDKs. Only `opening` imports them, when it needs one.
- `directory` implements the part of it that `--to DIRECTORY` needs.
- `uploads` does resumable uploads, `copies` server-side copies, and `comparison` content checks.
- `pool` runs the large requests of all files, and adapts their number to the link.
- `checksums` frames a body with a CRC, for the stores that verify one.
- `features` tests which optional features a store has.
- `session` calls an SDK until the store answers, and `transport` sends the SDK's requests within the rate limits.
"""
