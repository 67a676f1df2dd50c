"""A TCP relay that adds a delay to each round trip, without limiting the throughput.

Usage: pg_delay.py PORT TARGET_PORT SECONDS
"""

import queue
import socket
import sys
import threading
import time
from contextlib import suppress

HOST, PIECE_BYTES, PIECES_IN_FLIGHT = "127.0.0.1", 1 << 18, 32
Pieces = queue.Queue[tuple[float, bytes]]


def receive(sender: socket.socket, pieces: Pieces, delay: float) -> None:
    with suppress(OSError):
        while piece := sender.recv(PIECE_BYTES):
            pieces.put((time.monotonic() + delay, piece))
    pieces.put((0, b""))


def deliver(pieces: Pieces, receiver: socket.socket) -> None:
    with suppress(OSError):
        while (item := pieces.get())[1]:
            time.sleep(max(0, item[0] - time.monotonic()))
            receiver.sendall(item[1])
        receiver.shutdown(socket.SHUT_RDWR)


def answer(server: socket.socket, client: socket.socket) -> None:
    with suppress(OSError):
        while piece := server.recv(PIECE_BYTES):
            client.sendall(piece)
        client.shutdown(socket.SHUT_RDWR)


def main(port: str, target: str, delay: str) -> None:
    listener = socket.create_server((HOST, int(port)))
    while True:
        client = listener.accept()[0]
        with suppress(OSError):
            server = socket.create_connection((HOST, int(target)))
            for end in client, server:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            pieces = Pieces(PIECES_IN_FLIGHT)
            threading.Thread(
                target=receive, args=(client, pieces, float(delay))
            ).start()
            threading.Thread(target=deliver, args=(pieces, server)).start()
            threading.Thread(target=answer, args=(server, client)).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
