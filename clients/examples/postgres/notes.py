#!/usr/bin/env python3
"""Stores each input line, "TENANT TEXT", as a note, and counts the tenant's notes."""

import os
import sys

import annulus
from annulus.psycopg import Shards


def add_note(shards: Shards, tenant: int, text: str) -> int:
    with shards.transaction(tenant) as db:
        db.execute(
            "INSERT INTO notes (tenant_id, body) VALUES (%s, %s)", [tenant, text]
        )
        [(count,)] = db.execute(
            "SELECT count(*) FROM notes WHERE tenant_id = %s", [tenant]
        )
    return int(count)


def main() -> None:
    servers = os.getenv("ANNULUS_ENDPOINTS", "127.0.0.1:7001")
    with annulus.Client(servers, "shards") as ring, Shards(ring) as shards:
        for line in sys.stdin:
            tenant, _, text = line.rstrip("\n").partition(" ")
            count = add_note(shards, int(tenant), text)
            print(f"tenant {tenant} has {count} notes", flush=True)


if __name__ == "__main__":
    main()
