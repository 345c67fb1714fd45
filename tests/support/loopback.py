"""HTTP servers of a test, on loopback: one that a function answers, and a proxy that injects faults."""

import contextlib
import http.client
import json
import random
import socket
import struct
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

RESET = object()  # in place of a reply
OF_ONE_HOP = ("host", "connection", "content-length", "transfer-encoding")


@contextlib.contextmanager
def serving(respond):
    """Provide the URL. respond(request) returns (status, JSON value or bytes[, headers]), or RESET.

    A request has path, headers, body and json.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.json = json.loads(self.body) if self.body[:1] == b"{" else {}
            if (reply := respond(self)) is RESET:
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                return
            status, content, *more = reply
            content = content if isinstance(content, bytes) else json.dumps(content).encode()
            headers = {"content-type": "application/json", "content-length": len(content), **dict(*more)}
            with contextlib.suppress(ConnectionError):  # the client has given up
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, str(value))
                self.end_headers()
                self.wfile.write(content)

        def log_message(self, *_):
            pass

    with type("Server", (ThreadingHTTPServer,), {"request_queue_size": 512})(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class FaultyProxy:
    """A `respond` that forwards to `target`. A seeded `share` of requests meets a fault; all do while `is_down`."""

    KINDS = (429, 500, 502, 503, "reset", "lost reply", "slow")

    def __init__(self, target, seed):
        self.share, self.is_down, self.seen = 0.0, lambda: False, Counter()
        self._target, self._random, self._lock = urlsplit(target).netloc, random.Random(seed), threading.Lock()
        self._kinds = []

    def __call__(self, request):
        with self._lock:
            self._kinds = self._kinds or self._random.sample(self.KINDS, len(self.KINDS))
            kind = "down" if self.is_down() else self._kinds.pop() if self._random.random() < self.share else None
            self.seen[kind] += 1
        if kind == "down" or isinstance(kind, int):
            return 502 if kind == "down" else kind, {"error": "of the gateway"}, {"retry-after-ms": 20}
        if kind == "slow":
            request.connection.recv(1)  # until the client gives up
        if kind in ("slow", "reset"):
            return RESET
        with contextlib.closing(http.client.HTTPConnection(self._target)) as server:
            server.request("POST", request.path, request.body, _passed_on(request.headers))
            reply = server.getresponse()
            content = reply.read()
        return RESET if kind else (reply.status, content, _passed_on(reply.headers))


def _passed_on(headers):
    return {name.lower(): value for name, value in headers.items() if name.lower() not in OF_ONE_HOP}
