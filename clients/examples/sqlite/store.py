#!/usr/bin/env python3
"""One shard: a SQLite file behind HTTP. It has no authentication, so it stays on loopback.

Requests run one at a time, each in a transaction, so every check is atomic with its change.
"""

import argparse
import hashlib
import json
import os
import sqlite3
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from rpc import Json, Refused

# Each write takes its slot's next version, and a deletion leaves a row without a value.
# That tracks all changes: a copy lacks exactly the rows above its highest version.
SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS identity (name TEXT);
CREATE TABLE IF NOT EXISTS settings (settings TEXT);
CREATE TABLE IF NOT EXISTS slots (slot INTEGER PRIMARY KEY, record TEXT);
CREATE TABLE IF NOT EXISTS items (
    slot INTEGER NOT NULL, key TEXT NOT NULL, value TEXT, version INTEGER NOT NULL,
    PRIMARY KEY (slot, key), UNIQUE (slot, version)
);
"""
UPSERT = """
INSERT INTO items VALUES (?, ?, ?, ?) ON CONFLICT (slot, key)
DO UPDATE SET value = excluded.value, version = excluded.version WHERE excluded.version > version
"""
ROWS = "SELECT * FROM items WHERE slot = ? AND version > ? ORDER BY version LIMIT ?"
PAGE_ROWS = 1000


class Store:
    def __init__(self, path: str) -> None:
        self._db = sqlite3.connect(path, check_same_thread=False)
        self._db.executescript(SCHEMA)
        self._lock = threading.Lock()

    def handle(self, operation: str, request: Json) -> Json:
        with self._lock, self._db:
            self._db.execute("BEGIN IMMEDIATE")
            reply: Json = getattr(self, f"on_{operation}")(**request)
        return reply

    # The application's requests.

    def on_get(self, slot: int, key: str) -> Json:
        self._admit(slot)
        query = "SELECT value FROM items WHERE slot = ? AND key = ?"
        return {"value": self._one(query, slot, key)}

    def on_put(self, slot: int, key: str, value: str | None) -> Json:
        self._admit(slot)
        self._db.execute(UPSERT, (slot, key, value, self._version(slot) + 1))
        return {}

    def on_count(self) -> Json:
        return {"rows": self._one("SELECT count(value) FROM items")}

    def _admit(self, slot: int) -> None:
        record = self._record(slot)
        if record["state"] in ("fenced", "staged"):
            raise Refused("sealed")
        if record["state"] != "serving":
            raise Refused("moved", epoch=record["epoch"])

    # The mover's requests.

    def on_records(self, **guard: Any) -> Json:
        return {"records": list(self._guard(**guard).values())}

    def on_mark(
        self,
        fields: Json,
        erase: bool = False,
        only_rows_of: list[int] | None = None,
        **guard: Any,
    ) -> Json:
        """Changes the slots' records, and can erase their rows."""
        records = self._guard(**guard)
        if only_rows_of is not None:
            for (slot,) in self._db.execute(
                "SELECT DISTINCT slot FROM items"
            ).fetchall():
                if slot not in only_rows_of:
                    raise Refused(f"has rows of slot {slot}, against the map")
        for slot, record in records.items():
            if erase:
                if record["state"] == "absent" and self._version(slot):
                    raise Refused(f"has rows of slot {slot} that no move put there")
                self._db.execute("DELETE FROM items WHERE slot = ?", (slot,))
            self._save(slot, record | fields)
        return {}

    def on_export(self, versions: list[int], **guard: Any) -> Json:
        """Returns rows above each slot's version. The last page has a digest of all rows."""
        rows: list[object] = []
        for slot, version in zip(self._guard(**guard), versions, strict=True):
            rows += self._db.execute(ROWS, (slot, version, PAGE_ROWS - len(rows)))
        is_last = len(rows) < PAGE_ROWS
        return {"rows": rows, "digest": self._digest(guard["slots"]) if is_last else ""}

    def on_import(self, rows: list[Any], digest: str, **guard: Any) -> Json:
        slots = list(self._guard(**guard))
        self._db.executemany(UPSERT, rows)
        if digest and digest != self._digest(slots):
            raise Refused("its copy differs from the source", copy_again=True)
        return {"versions": [self._version(slot) for slot in slots]}

    def _guard(
        self,
        identity: str,
        settings: str,
        token: list[int] | None,
        slots: list[int],
        states: list[str],
        unnamed: str = "refuse",
    ) -> dict[int, Json]:
        """Checks the identity, the token and the slots' states, and raises the token."""
        self._check_identity(identity, settings, unnamed)
        records = {slot: self._record(slot) for slot in slots}
        highest = max((record["token"] for record in records.values()), default=[0, 0])
        if token and token < highest:
            stored = {"generation": highest[0], "counter": highest[1]}
            raise Refused("has seen a newer task", stored_token=stored)
        for slot, record in records.items():
            if record["state"] not in states:
                error = f"slot {slot} is {record['state']}, not {' or '.join(states)}"
                raise Refused(error, copy_again=states == ["staged"])
            if token and token > record["token"]:
                record["token"] = token
                self._save(slot, record)
        return records

    def _check_identity(self, expected: str, settings: str, unnamed: str) -> None:
        """`unnamed` says what to do without one: refuse, allow, adopt or adopt_if_empty."""
        if found := self._one("SELECT name FROM identity"):
            if found != expected:
                raise Refused(f"is {found}, expected {expected}")
            if (own := self._one("SELECT * FROM settings")) and own != settings:
                raise Refused(f"stores its keys by {own}, but the ring has {settings}")
        elif unnamed == "refuse":
            raise Refused("belongs to no ring")
        elif unnamed == "adopt_if_empty" and self._one("SELECT 1 FROM items"):
            raise Refused("has rows, but belongs to no ring")
        elif unnamed != "allow":
            self._db.execute("INSERT INTO identity VALUES (?)", (expected,))
            self._db.execute("INSERT INTO settings VALUES (?)", (settings,))

    def _record(self, slot: int) -> Json:
        stored = self._one("SELECT record FROM slots WHERE slot = ?", slot) or "{}"
        return {"state": "absent", "token": [0, 0], "epoch": 0, **json.loads(stored)}

    def _save(self, slot: int, record: Json) -> None:
        self._db.execute("REPLACE INTO slots VALUES (?, ?)", (slot, json.dumps(record)))

    def _version(self, slot: int) -> int:
        return self._one("SELECT max(version) FROM items WHERE slot = ?", slot) or 0

    def _digest(self, slots: list[int]) -> str:
        """Reads every row. A large store would update a checksum with each write instead."""
        digest = hashlib.sha256()
        for slot in slots:
            for row in self._db.execute(ROWS, (slot, 0, -1)):
                digest.update(json.dumps(row).encode())
        return digest.hexdigest()

    def _one(self, query: str, *parameters: object) -> Any:
        row = self._db.execute(query, parameters).fetchone()
        return row[0] if row else None


class Server(ThreadingHTTPServer):
    request_queue_size = 128


class Handler(BaseHTTPRequestHandler):
    store: Store

    def do_POST(self) -> None:
        try:
            # A web page can post other types to loopback without the server's consent.
            if self.headers.get_content_type() != "application/json":
                raise ValueError("expected Content-Type: application/json")
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, reply = 200, self.store.handle(self.path[1:], request)
        except Refused as refusal:
            status, reply = 409, {"error": refusal.error, **refusal.details}
        except (AttributeError, TypeError, ValueError) as error:
            status, reply = 400, {"error": f"bad request: {error}"}
        with suppress(ConnectionError):
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file")
    parser.add_argument("port", type=int)
    arguments = parser.parse_args()
    server = Server(("127.0.0.1", arguments.port), Handler)
    os.umask(0o077)  # Other local users must not read the rows.
    Handler.store = Store(arguments.file)
    with suppress(KeyboardInterrupt):
        server.serve_forever()
