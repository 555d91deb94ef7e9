"""Object stores: one client for `s3://`, `gs://` and `az://`. Everything blocks, and may be used by many threads.

    bucket = open_bucket(read_location("s3://archive/fleet"))      # `opening`, `locations`
    upload(bucket, bucket.location.key("model.pt"), source, version)  # `uploads`

| module | what it does |
|---|---|
| `locations` | addresses as people type them. Light: the hosts file's reader may import it |
| `values` | what is said of an object, what can be uploaded, errors, the caller's hold on its requests |
| `opening` | from an address and the environment to a `Bucket` |
| `bucket`, `s3`, `gcs`, `azure` | what all stores do, and how each one says it |
| `uploads` | anything of any size into one object, going on where an earlier attempt ended |
| `copies` | an object under a second key, without its bytes leaving the store |
| `comparison` | whether an object has the bytes of a source |
| `session`, `connections`, `responses` | requests that are tried again; sockets that are kept; answers |
| `signatures`, `credentials` | who asks, and the proof of it |

A new kind of store is a subclass of `Bucket` and a line in `opening`.
"""
