"""Loopback servers with a test certificate, and a relay that puts TLS in front of a plain server."""

import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from select import select


def new_certificate(folder: Path, address: str = "127.0.0.1") -> Path:
    """Return a file with a certificate and its key."""
    made = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout - -subj /CN=store"
    path = folder / "store.pem"
    path.write_bytes(subprocess.check_output([*made.split(), "-addext", f"subjectAltName=IP:{address}"]))
    return path


@contextmanager
def serving(answer: Callable[[socket.socket], None], certificate: Path | None = None) -> Iterator[int]:
    """Serve with one thread per connection, and yield the port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if certificate:
        context.load_cert_chain(certificate)

    def one(plain: socket.socket) -> None:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # closing discards unsent data
        with suppress(OSError), context.wrap_socket(plain, server_side=True) if certificate else plain as client:
            answer(client)

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=one, args=(server.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield server.getsockname()[1]
        finally:
            server.shutdown(socket.SHUT_RDWR)


def relay(client: socket.socket, port: int) -> None:
    with socket.create_connection(("127.0.0.1", port)) as behind:
        while piece := (ready := select([client, behind], [], [])[0][0]).recv(1 << 20):
            (behind if ready is client else client).sendall(piece)
