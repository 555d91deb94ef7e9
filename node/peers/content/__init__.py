"""The data path: blocking TLS sockets in threads, so that transfers and the event loop never block each other.

`server` and `client` speak a subset of HTTP/1.1 (`http1`) over a `stream`. `transfers` runs uploads and whole-artifact
downloads, and `puller` downloads chunk ranges. An upload is a sequence of `upload_frames` from `uploader` to
`receiver`, over several connections if it is large (`parallel_upload`). A download reads whole chunks (`range_reader`),
a `block_delta` or an `xor_delta`. `compression` packs payload as `byte_planes` on slow links,
and `throttle` limits the rate.
"""
