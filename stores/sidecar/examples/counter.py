"""Per-key counters behind HAProxy: POST increments, GET reads. Usage: counter.py PORT"""

import hmac
import json
import os
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import Request, urlopen

INSTANCE = uuid.uuid4().hex
SECRETS = os.getenv("ANNULUS_HOOK_SECRET", "").split(",")  # Several during a rotation.
lock = threading.Lock()
counters: dict[str, tuple[int, int]] = {}  # key -> (top 32 bits of its hash, count)
newest: dict[int, tuple[int, int]] = {}  # slot -> (generation, epoch) of its last hook


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/health":
            self.reply("ok")
        else:
            self.count(0)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        sent = self.headers.get("Annulus-Hook-Secret", "").encode()
        is_known = any(hmac.compare_digest(sent, at.encode()) for at in SECRETS if at)
        if not self.path.startswith("/annulus/"):
            self.count(1)
        elif not is_known:
            self.reply("the hook secret is missing or wrong", 403)
        else:
            self.reply(self.hook(body))

    def count(self, step: int) -> None:
        key, digits = self.headers["X-Key"], self.headers.get("X-Annulus-Hash", "")
        if key is None or not digits.isdecimal():
            self.reply("send X-Key through HAProxy, which adds X-Annulus-Hash", 400)
            return
        token = int(digits)
        with lock:
            count = counters.get(key, (token, 0))[1] + step
            if step:
                counters[key] = (token, count)
        self.reply({"count": count, "port": int(sys.argv[1])})

    def hook(self, body: bytes) -> object:
        name, batch, copied = self.path.removeprefix("/annulus/"), json.loads(body), {}
        slots, shift = set(batch["slots"]), 32 - batch["slot_bits"]
        if name == "prepare" and batch["source"]:
            url = f"http://{batch['source']['service']}/annulus/export"
            export = Request(url, body, {"Annulus-Hook-Secret": SECRETS[0]})
            with urlopen(export, timeout=30) as peer:
                copied = json.load(peer)
        with lock:
            if name != "export":
                # A call that timed out can end after a newer one, and must not undo it.
                version = (int(batch["generation"]), int(batch["epoch"]))
                slots = {slot for slot in slots if newest.get(slot, version) <= version}
                newest.update(dict.fromkeys(slots, version))
            held = {
                key: entry
                for key, entry in counters.items()
                if entry[0] >> shift in slots
            }
            if name in ("prepare", "lost"):
                for key in held:
                    del counters[key]
                for key, entry in copied.items():
                    if entry[0] >> shift in slots:
                        counters[key] = entry
        return held if name == "export" else None

    def reply(self, value: object, status: int = 200) -> None:
        body = json.dumps(value).encode() + b"\n"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Annulus-Instance", INSTANCE)
        self.send_header("Annulus-Keys", str(len(counters)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        if self.path.startswith("/annulus/"):
            super().log_request(code, size)


if __name__ == "__main__":
    if not SECRETS[0]:
        sys.exit("set ANNULUS_HOOK_SECRET to the same value as for the sidecar")
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
