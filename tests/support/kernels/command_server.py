"""Runs inside a virtual machine, and executes one command for each connection from the test's private network."""

import json
import socketserver
import subprocess
import tempfile

PORT = 2323


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        options = json.loads(self.rfile.readline())
        # A file, because a background process would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace", dir="/run") as output:
            code = subprocess.call(
                **options, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
            output.seek(0)
            self.wfile.write(json.dumps([code, output.read()]).encode())


if __name__ == "__main__":
    socketserver.ThreadingTCPServer(("", PORT), Handler).serve_forever()
