"""A webhook on loopback that records what it receives."""

import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

SECRET = "T000/B000/s3cr3tw0rd"


class Webhook:
    """Use it in a `with` block. It first gives the responses in `refusals`, each a status with headers."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.received: list[dict[str, Any]] = []
        self.requests: list[tuple[str, str, bytes]] = []  # path, content type and body, including the refused ones
        self.refusals: list[tuple[int, dict[str, str]]] = []
        webhook = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                webhook.requests.append((self.path, self.headers["Content-Type"], body))
                status, headers = webhook.refusals.pop(0) if webhook.refusals else (200, {})
                if status == 200:
                    webhook.received.append({**json.loads(body), "received": time.time()})
                page = b"" if status == 204 else self.path.encode()  # error pages often repeat the path
                self.send_response(status)
                for name, value in {**headers, "Content-Length": str(len(page))}.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(page)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}/{SECRET}"

    def __enter__(self) -> Webhook:
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def about(self, event: str, subject: str, status: str = "firing") -> list[dict[str, Any]]:
        wanted = (event, subject, status)
        return [each for each in self.received if (each["event"], each["subject"], each["status"]) == wanted]


def write_settings(directory: Path, text: str) -> Path:
    path = directory / "alerts.yaml"
    path.touch(0o600)
    path.write_text(text)
    return path
