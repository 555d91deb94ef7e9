"""The handlers of the local socket's requests, one module per group of related requests."""
