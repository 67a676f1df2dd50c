#!/usr/bin/env python3
"""Reads or writes one key on the shards of store.py, also while its slot moves."""

import argparse
import os
import sys

import annulus
from rpc import Json, Refused, post

TENANT_SLOTS = 480


class Shards:
    def __init__(self, ring: annulus.Client, timeout: float = 10) -> None:
        self._ring, self._timeout = ring, timeout
        # A move pauses its slots, and the default 8 attempts last only about a second.
        self._router = annulus.Router(ring, max_attempts=100)

    def get(self, key: str, tenant: int | None = None) -> str | None:
        return self._call("get", key, tenant).get("value")

    def put(self, key: str, value: str | None, tenant: int | None = None) -> None:
        """`None` deletes the key."""
        self._call("put", key, tenant, value=value)

    def _call(self, verb: str, key: str, tenant: int | None, **more: object) -> Json:
        route = key
        if tenant is not None:
            route, key = self._ring.slot_key(tenant % TENANT_SLOTS), f"{tenant}/{key}"

        def attempt(target: annulus.Target) -> Json:
            request = {"slot": target.slot, "key": key, **more}
            try:
                return post(target.node.endpoint, verb, request, target.timeout)
            except Refused as refusal:
                if refusal.error == "moved":
                    raise annulus.EpochMismatch(refusal.details["epoch"]) from None
                if refusal.error == "sealed":
                    raise annulus.Sealed from None
                raise

        # Repeating a write whose outcome is unknown could undo another caller's.
        return self._router.call(
            route, attempt, timeout=self._timeout, idempotent=verb == "get"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ring")
    parser.add_argument("key")
    parser.add_argument("value", nargs="?", help="write this value")
    parser.add_argument("--tenant", type=int, help="route by this ID, not by the key")
    arguments = parser.parse_args()
    servers = os.getenv("ANNULUS_ENDPOINTS", "127.0.0.1:7001")
    with annulus.Client(servers, arguments.ring) as ring:
        if not ring.wait_for(1, timeout=5):
            sys.exit(f"cannot watch {arguments.ring}: {ring.status().last_error}")
        shards = Shards(ring)
        if arguments.value is not None:
            shards.put(arguments.key, arguments.value, arguments.tenant)
        elif (value := shards.get(arguments.key, arguments.tenant)) is not None:
            print(value)
        else:
            sys.exit(f"{arguments.key} has no value")


if __name__ == "__main__":
    try:
        main()
    except (
        annulus.Unavailable,
        annulus.OutcomeUnknown,
        annulus.NoOwner,
        ValueError,
    ) as error:
        sys.exit(f"{type(error).__name__}: {error}")
