#!/usr/bin/env python3
"""Reads and writes rows of store.py for `annulus mover check --probe`."""

import json
import sys

from rpc import Json, Refused, post


def send(address: str, request: Json) -> Json:
    row = {"slot": request["slot"], "key": str(request["key"])}
    try:
        if request["op"] == "get":
            return post(address, "get", row)
        return post(address, "put", row | {"value": request["value"]})
    except Refused as refusal:
        return {"refused": refusal.error}


if __name__ == "__main__":
    batch = json.load(sys.stdin)
    address = batch["member"]["address"]
    try:
        replies = [send(address, request) for request in batch["requests"]]
        print(json.dumps({"replies": replies, **post(address, "count", {})}))
    except OSError as error:
        sys.exit(str(error))
