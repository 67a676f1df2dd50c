"""A proxy's error does not prove that a command changed nothing."""

import socket
import subprocess
import threading
from contextlib import suppress

from harness.external_ring import ControlCase
from harness.paths import BINARY
from harness.processes import HOST, TIMEOUT, free_port, wait_until

NAME = "behind-a-proxy"
UNKNOWN_OUTCOME = 5
HAPROXY = """
defaults
  mode http
  timeout connect 5s
  timeout client 1m
  timeout server 1m
listen servers
  bind {host}:{front} proto h2
  server first {host}:{back} proto h2
"""
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
  uwsgi_temp_path tmp; scgi_temp_path tmp;
  server {{
    listen {host}:{front} http2;
    location / {{ grpc_pass grpc://{host}:{back}; }}
  }}
}}
"""


class OneWayLink:
    """Drops every answer once a request has named the ring."""

    def __init__(self, target: int) -> None:
        self._listener = socket.create_server((HOST, 0))
        self.port = self._listener.getsockname()[1]
        self._target = target
        self._sockets = [self._listener]
        self._is_mute = False
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for end in self._sockets:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                proxy, _ = self._listener.accept()
                server = socket.create_connection((HOST, self._target))
                self._sockets += [proxy, server]
                for way in [(proxy, server, False), (server, proxy, True)]:
                    threading.Thread(target=self._copy, args=way, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, answers: bool) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                self._is_mute |= NAME.encode() in data
                if not (answers and self._is_mute):
                    sink.sendall(data)


class ProxyTest(ControlCase):
    def check_unknown_behind(self, config: str, command: str) -> None:
        self.start_servers()
        link, front = OneWayLink(self.servers["1"].port), free_port()
        self.addCleanup(link.close)
        text = config.format(host=HOST, front=front, back=link.port)
        (self.directory / "proxy.conf").write_text(text)
        self.processes.spawn("proxy", front, command.split())
        line = f"ring create {NAME} --timeout 4s --endpoints {HOST}:{front}"
        with subprocess.Popen(
            [BINARY, *line.split()], stderr=subprocess.PIPE, text=True
        ) as create:
            wait_until("the commit", lambda: NAME in str(self.annulus("ring list")))
            link.close()
            _, error = create.communicate(timeout=TIMEOUT)
        self.assertEqual(create.returncode, UNKNOWN_OUTCOME, error)

    def test_a_command_that_haproxy_fails_has_an_unknown_outcome(self) -> None:
        self.check_unknown_behind(HAPROXY, "haproxy -db -f proxy.conf")

    def test_a_command_that_nginx_fails_has_an_unknown_outcome(self) -> None:
        self.check_unknown_behind(NGINX, "nginx -p . -c proxy.conf -e stderr")
