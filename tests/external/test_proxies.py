"""A proxy's error does not prove that a command or a routed call changed nothing."""

import socket
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product
from pathlib import Path

import grpc
import pytest
from annulus import Router
from annulus.testing import FakeRing
from harness.external_ring import ControlCase
from harness.paths import BINARY, ROOT
from harness.processes import HOST, TIMEOUT, free_port, wait_until

NAME = "behind-a-proxy"
UNKNOWN_OUTCOME = 5
PROXIES = Path(__file__).parent / "proxies"
COMMANDS = {
    "haproxy": "haproxy -db -f proxy.conf",
    "nginx": "nginx -p . -c proxy.conf -e stderr",
}


class OneWayLink:
    """Drops every answer once a request has named the ring."""

    def __init__(self, target: int) -> None:
        self._listener = socket.create_server((HOST, 0))
        self.port = self._listener.getsockname()[1]
        self._target = target
        self._sockets: list[socket.socket] = []
        self._is_mute = False
        threading.Thread(target=self._accept, daemon=True).start()

    def cut_connections(self) -> None:
        for end in self._sockets:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def close(self) -> None:
        self._sockets.append(self._listener)
        self.cut_connections()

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


def call_in_python(address: str) -> str:
    options = [("grpc.enable_retries", 0)]
    with grpc.insecure_channel(address, options) as channel, FakeRing(["n1"]) as ring:
        write = channel.unary_unary("/test.Service/Write")
        # The router passes on an error that is no node's refusal, and claims nothing about it.
        with pytest.raises(grpc.RpcError):
            Router(ring).call("k", lambda target: write(b"", timeout=target.timeout))
    return "unknown"


def output_of(command: list[str], directory: str) -> str:
    return subprocess.check_output(
        command, cwd=ROOT / directory, text=True, timeout=10 * TIMEOUT
    ).strip()


def call_in_node(address: str) -> str:
    return output_of(["node", "test/proxied-call.js", address], "clients/node")


def call_in_go(address: str) -> str:
    return output_of(["go", "run", str(PROXIES / "call.go"), address], "clients/go")


class ProxyTest(ControlCase):
    def start_proxy(self, proxy: str, target: int) -> tuple[OneWayLink, str]:
        """Returns the proxy's link to the port `target`, and its own address."""
        link, front = OneWayLink(target), free_port()
        self.addCleanup(link.close)
        text = (PROXIES / f"{proxy}.conf").read_text()
        text = text.replace("FRONT", f"{HOST}:{front}")
        text = text.replace("BACK", f"{HOST}:{link.port}")
        (self.directory / "proxy.conf").write_text(text)
        self.processes.spawn(proxy, front, COMMANDS[proxy].split())
        return link, f"{HOST}:{front}"

    def check_command_behind(self, proxy: str) -> None:
        self.start_servers()
        link, address = self.start_proxy(proxy, self.servers["1"].port)
        line = f"ring create {NAME} --timeout 4s --endpoints {address}"
        with subprocess.Popen(
            [BINARY, *line.split()], stderr=subprocess.PIPE, text=True
        ) as create:
            wait_until("the commit", lambda: NAME in str(self.annulus("ring list")))
            link.close()
            _, error = create.communicate(timeout=TIMEOUT)
        self.assertEqual(create.returncode, UNKNOWN_OUTCOME, error)

    def check_client_behind(self, proxy: str, call: Callable[[str], str]) -> None:
        """The node refuses the first attempt. It applies the second, whose answer is lost."""
        attempts: list[bytes] = []

        def write(request: bytes, context: grpc.ServicerContext) -> bytes:
            attempts.append(request)
            if len(attempts) == 1:
                context.set_trailing_metadata((("annulus-refused", "sealed"),))
                context.abort(grpc.StatusCode.UNAVAILABLE, "sealed")
            link.cut_connections()
            return b""

        methods = {"Write": grpc.unary_unary_rpc_method_handler(write)}
        service = grpc.method_handlers_generic_handler("test.Service", methods)
        node = grpc.server(self.enterContext(ThreadPoolExecutor()), [service])
        link, address = self.start_proxy(proxy, node.add_insecure_port(f"{HOST}:0"))
        node.start()
        self.addCleanup(node.stop, None)
        self.assertEqual((call(address), len(attempts)), ("unknown", 2))

    @pytest.mark.long
    def test_a_command_that_haproxy_fails_has_an_unknown_outcome(self) -> None:
        self.check_command_behind("haproxy")

    def test_a_command_that_nginx_fails_has_an_unknown_outcome(self) -> None:
        self.check_command_behind("nginx")

    @pytest.mark.long
    def test_clients_repeat_a_refusal_but_no_call_that_a_proxy_fails(self) -> None:
        for proxy, call in product(
            COMMANDS, [call_in_python, call_in_node, call_in_go]
        ):
            with self.subTest(proxy=proxy, call=call.__name__):
                self.check_client_behind(proxy, call)
