"""An HTTP client for the dashboard, for tests that need no browser."""

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from tests.support.clusters.agents import GENEROUS_SECONDS


class Visitor:
    """A client that has the dashboard's URL and token."""

    def __init__(self, url: str) -> None:
        self.port, self.token = urlsplit(url).port, url.partition("#token=")[2]

    def shown(self) -> str:
        """Return the Authorization header for the current run of the agent."""
        life = json.loads(self.http("GET", "/api/nodes", Authorization="")[1])["life"]
        return f"Bearer {sha256((life + sha256(self.token.encode()).hexdigest()).encode()).hexdigest()}"

    @contextmanager
    def response(self, method: str, path: str, body: bytes = b"", **headers: str) -> Iterator[http.client.HTTPResponse]:
        if "Authorization" not in headers:
            headers["Authorization"] = self.shown()
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=GENEROUS_SECONDS)) as connection:
            connection.request(method, path, body or None, {key.replace("_", "-"): headers[key] for key in headers})
            with connection.getresponse() as response:
                yield response

    def http(self, method: str, path: str, body: bytes = b"", **headers: str) -> tuple[int, bytes]:
        with self.response(method, path, body, **headers) as response:
            return response.status, response.read()

    def ask(self, **request: Any) -> Any:
        """Send a request, and return the last line of the response."""
        return json.loads(self.http("POST", "/api/ask", json.dumps(request).encode())[1].splitlines()[-1])

    @contextmanager
    def stream(self) -> Iterator[Stream]:
        with self.response("GET", "/api/stream") as response:
            assert response.status == 200
            yield Stream(response)


class Stream:
    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.response = response
        self.last: dict[str, Any] = {}  # the latest frame of each name

    def until(self, name: str, condition: Callable[[Any], Any] = bool) -> Any:
        """Return the next frame with this name that satisfies the condition."""
        deadline = monotonic() + GENEROUS_SECONDS
        while monotonic() < deadline:
            event, data, _ = (self.response.readline().decode() for _ in range(3))
            assert event, "the stream has ended"
            facts = self.last[event.split()[1]] = json.loads(data.removeprefix("data: "))
            if event.split()[1] == name and condition(facts):
                return facts
        raise AssertionError(f"no such {name} came")
