"""A webhook on loopback that keeps the notifications of alerts, for tests."""

import contextlib
import http.server
import json
import threading
from collections.abc import Iterator
from typing import Any

__all__ = ("Receiver", "receiving")


class Receiver(http.server.ThreadingHTTPServer):
    """A webhook on loopback that answers with `status`, and keeps each accepted request as (path, headers, JSON)."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 200
        self.requests: list[tuple[str, Any, Any]] = []

    def told(self, event: str = "firing") -> list[str]:
        """Return the alert id of each notification of `event`."""
        return [body["alert"]["id"] for _, _, body in self.requests if body["event"] == event]


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self.server.status
        if status == 200:
            self.server.requests.append((self.path, self.headers, body))
        self.send_response_only(status)
        self.end_headers()


@contextlib.contextmanager
def receiving() -> Iterator[Receiver]:
    """Run a `Receiver` on a thread."""
    with Receiver() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
