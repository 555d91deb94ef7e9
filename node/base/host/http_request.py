"""One blocking HTTP request with a bounded response, for token servers, metadata services and local RPC."""

from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection
from typing import NamedTuple


class HttpResponse(NamedTuple):
    status: int
    headers: dict[str, str]  # lower-case names
    body: bytes


def http_request(
    connection: HTTPConnection,
    method: str,
    path: str,
    bytes_max: int,
    headers: Mapping[str, str] | None = None,
    body: str | bytes | None = None,
) -> HttpResponse:
    """Send one request, read at most `bytes_max` of the response body, and close the connection.

    Redirects are not followed. Raises OSError, HTTPException and ValueError.
    """
    with closing(connection):
        connection.request(method, path, body, dict(headers or {}))
        with connection.getresponse() as response:
            fields = {name.lower(): value for name, value in response.getheaders()}
            return HttpResponse(response.status, fields, response.read(bytes_max))
