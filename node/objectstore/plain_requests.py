"""Sends the plain HEAD, GET, PUT and DELETE of an object, which are nearly all requests of a transfer of small files.

botocore's client spends more CPU time on building and parsing such a request than on signing or sending it. So the
client makes only the first request of each method. Later ones copy it, with another key and spore's own headers.
botocore still signs each of them, with the current credentials and all hooks for signing.
"""

import threading
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from botocore.awsrequest import AWSRequest
from botocore.utils import percent_encode

from node.objectstore.session import Reply, Request
from node.objectstore.transport import Transport

OPERATIONS = {"HEAD": "HeadObject", "GET": "GetObject", "PUT": "PutObject", "DELETE": "DeleteObject"}


@dataclass(frozen=True, slots=True)
class _Template:
    """A request that the client has built and the store has accepted, without its key and spore's headers."""

    url: str
    headers: dict[str, str]
    context: dict[str, Any]  # has the region and the kind of the signature
    signer: Any


class _RejectedError(Exception):
    """The store has rejected a request. The session reads the reason from the reply."""


class PlainRequests:
    """The templates of one botocore client. Thread-safe."""

    def __init__(self, client: Any, transport: Transport) -> None:
        self._client = client
        self._transport = transport
        self._templates: dict[str, _Template] = {}  # by method
        self._last_call = threading.local()
        for operation in OPERATIONS.values():
            client.meta.events.register(f"before-call.s3.{operation}", self._note_call)

    def send(self, bucket: str, request: Request, version: str) -> None:
        """Send the session's current request. Raises an exception unless it succeeds."""
        template = None if version else self._templates.get(request.method)
        if template is not None:
            self._send_copy(template, request)
            if _is_plain_success(request.reply):
                return
            if not _needs_client(request.reply):
                raise _RejectedError
            self._templates.clear()
            request.reply = Reply()
        operation = getattr(self._client, f"{request.method.lower()}_object")
        operation(Bucket=bucket, Key=request.key, **({"VersionId": version} if version else {}))
        if not version and _is_plain_success(request.reply):
            self._keep_template(request)

    def _note_call(self, params: dict[str, Any], request_signer: Any, **_: object) -> None:
        """Keep the client's unsigned request. The client updates it if the store names another region."""
        self._last_call.params = params
        self._last_call.signer = request_signer

    def _keep_template(self, request: Request) -> None:
        params = self._last_call.params
        path = _path_of(request.key)
        if params["url"].endswith(f"/{path}"):
            url = params["url"].removesuffix(path)
            headers = {name: value for name, value in params["headers"].items() if name not in request.headers}
            self._templates[request.method] = _Template(url, headers, params["context"], self._last_call.signer)

    def _send_copy(self, template: _Template, request: Request) -> None:
        url = template.url + _path_of(request.key)
        copy = AWSRequest(request.method, url, {**template.headers, **request.headers})
        copy.context = dict(template.context)  # the signer adds the time
        template.signer.sign(OPERATIONS[request.method], copy)
        headers = dict(copy.headers.items())
        if request.method == "DELETE":  # the client also states this length, and does not sign it
            headers["content-length"] = "0"
        self._transport.send(copy.url, headers, None)


def _path_of(key: str) -> str:
    return str(percent_encode(key, safe="/~"))  # as botocore's serializer does for `{Key+}`


def _is_plain_success(reply: Reply) -> bool:
    """An error or a login page may come with the status 200. An object's content is not part of a reply."""
    return reply.status < HTTPStatus.MULTIPLE_CHOICES and not reply.content


def _needs_client(reply: Reply) -> bool:
    """Whether the client must repeat a request, to follow the bucket to another region or to judge an unknown body."""
    if reply.status < HTTPStatus.MULTIPLE_CHOICES:
        return not reply.element("Code")
    if reply.status == HTTPStatus.BAD_REQUEST:
        return "x-amz-bucket-region" in reply.headers or b"region" in reply.content.lower()
    return reply.status < HTTPStatus.BAD_REQUEST
