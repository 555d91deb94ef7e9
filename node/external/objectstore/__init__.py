"""One blocking, thread-safe client for the object stores `s3://`, `gs://` and `az://`.

    bucket = open_bucket(read_location("s3://archive/fleet"))
    upload(bucket, bucket.location.key("model.pt"), source, version)

- `locations` parses URLs. It has no heavy imports, so the config loader can use it.
- `opening` and `configured` build a `Bucket` from a URL, the environment and the hosts file.
- `bucket` is the common interface, which `s3`, `gcs` and `azure` implement. `values` has its types and errors.
- `directory` implements the part of it that `--to DIRECTORY` needs.
- `uploads` does resumable uploads, `copies` server-side copies, and `comparison` content checks.
- `features` tests which optional features a store has.
- `session`, `connections` and `responses` handle retries, connection pooling and HTTP parsing.
- `credentials` and `signatures` authenticate requests.

A new provider needs a subclass of `Bucket` and an entry in `opening`.
"""
