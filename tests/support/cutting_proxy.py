"""A proxy in front of a test's S3 server, which cuts off each request that changes the bucket before passing it on."""

import contextlib
import http.client
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit


@contextlib.contextmanager
def cutting_proxy(endpoint, on_change):
    """Provide the proxy's URL, and a list that gets the name of each call.

    Requests pass one at a time. One with a body is first sent without it, then with half of it, and then whole. After
    each of these, and after a copy or a deletion, on_change(DESCRIPTION) can look at what a kill would have left.
    """
    server, lock, calls = urlsplit(endpoint), threading.Lock(), []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            del self.headers["Expect"]
            with lock:
                calls.append(call_of(self.command, self.path, self.headers))
                for length in (0, len(body) // 2) if body else ():
                    self.send_part(body[:length])
                    on_change(f"{self.command} {self.path}, cut off after {length} of {len(body)} bytes")
                with contextlib.closing(http.client.HTTPConnection(server.netloc)) as connection:
                    connection.request(self.command, self.path, body, dict(self.headers))
                    reply = connection.getresponse()
                    content = reply.read()
                if self.command not in ("GET", "HEAD"):
                    on_change(f"{self.command} {self.path}")
            self.send_response_only(reply.status)
            for name, value in reply.getheaders():
                if name.lower() not in ("content-length", "transfer-encoding"):
                    self.send_header(name, value)
            length = reply.getheader("Content-Length", "0") if self.command == "HEAD" else str(len(content))
            self.send_header("Content-Length", length)
            self.end_headers()
            self.wfile.write(content)

        do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

        def send_part(self, part):
            head = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
            with socket.create_connection((server.hostname, server.port)) as connection:
                connection.sendall(f"{self.requestline}\r\n{head}\r\n".encode() + part)
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(65536):  # until the server has dealt with it
                    pass

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_port}", calls
        finally:
            proxy.shutdown()


def call_of(method, path, headers):
    """Return the method with what selects an S3 call or an extension of it, such as "POST delete"."""
    selectors = parse_qs(urlsplit(path).query, keep_blank_values=True).keys() - {"prefix", "delimiter", "max-keys"}
    extensions = ("x-amz-copy-source", "x-amz-checksum", "x-amz-sdk-checksum", "x-amz-trailer")
    selectors |= {name.lower() for name in headers if name.lower().startswith(extensions)}
    return " ".join([method, *sorted(selectors - {"encoding-type"})])
