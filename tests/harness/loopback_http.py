"""A minimal HTTP client and server on loopback."""

import json
import select
import socket
import ssl
import threading
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from harness.processes import HOST, free_port

REQUEST_TIMEOUT = 60
SECRET_HEADER = "annulus-hook-secret"


@dataclass(frozen=True)
class Response:
    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    """Names are in lower case."""

    def json(self) -> Any:
        if self.status != 200:
            raise AssertionError(f"expected status 200, got {self}")
        return json.loads(self.body)


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    body: bytes
    headers: Mapping[str, str]
    """Names are in lower case."""


class Call:
    """A request that has been sent on its own connection. It is never repeated."""

    def __init__(
        self,
        port: int,
        method: str,
        path: str = "/",
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
    ) -> None:
        self._connection = HTTPConnection(HOST, port, timeout=REQUEST_TIMEOUT)
        try:
            self._connection.request(method, path, body, headers or {})
        except OSError:
            self.close()
            raise

    def responds_within(self, seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._connection.sock, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def peek(self) -> bytes:
        """The part of the response that has arrived."""
        return bytes(self._connection.sock.recv(1 << 16, socket.MSG_PEEK))

    def response(self) -> Response:
        with closing(self), self._connection.getresponse() as response:
            headers = {name.lower(): value for name, value in response.getheaders()}
            return Response(response.status, response.read(), headers)

    def close(self) -> None:
        self._connection.close()


def post_json(port: int, path: str, body: object, secret: str | None = None) -> Call:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"}
    if secret is not None:
        headers[SECRET_HEADER] = secret
    return Call(port, "POST", path, headers, data)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(self.command, self.path, self._body(), headers)
        response = self.server.respond(request)
        if response is None:
            self.close_connection = True
            return
        self.send_response_only(response.status)
        for name, value in response.headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(response.body)))
        self.end_headers()
        self.wfile.write(response.body)

    do_GET = do_PUT = do_POST

    def _body(self) -> bytes:
        if self.headers["Transfer-Encoding"] != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body


class Server(ThreadingHTTPServer):
    """Closes the connection without a response if `respond` returns None."""

    request_queue_size = 128

    def __init__(
        self,
        respond: Callable[[Request], Response | None],
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.port = free_port()
        self.respond = respond
        super().__init__((HOST, self.port), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()
