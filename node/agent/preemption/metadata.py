"""A client for cloud metadata services: plain HTTP to a link-local address, without proxies or redirects."""

from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

from node.agent.preemption.notice import SourceError
from node.base.host.http_request import http_request

LINK_LOCAL_URL = "http://169.254.169.254"  # the same on AWS, GCP and Azure
ANSWER_BYTES_MAX = 256 << 10  # enough for the scheduled events of a large scale set


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: Mapping[str, str]  # names in lower case
    text: str


@dataclass(frozen=True, slots=True)
class Metadata:
    url: str = LINK_LOCAL_URL

    def ask(self, method: str, path: str, headers: Mapping[str, str], seconds_max: float) -> Answer:
        """Send one request on a new connection. Raises SourceError unless a complete response arrives in time."""
        parts = urlsplit(self.url)
        connection = HTTPConnection(parts.hostname or "", parts.port or 80, timeout=seconds_max)
        try:
            response = http_request(connection, method, parts.path.rstrip("/") + path, ANSWER_BYTES_MAX + 1, headers)
        except (OSError, HTTPException, ValueError) as error:
            raise SourceError(f"{self.url}{path} did not answer: {str(error) or type(error).__name__}") from error
        if len(response.body) > ANSWER_BYTES_MAX:
            raise SourceError(f"{self.url}{path} answered with more than {ANSWER_BYTES_MAX} bytes")
        return Answer(response.status, response.headers, response.body.decode(errors="replace"))
