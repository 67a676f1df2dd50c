"""The store's protocol: a JSON object in a POST, and one in its response."""

import json
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Any

Json = dict[str, Any]


class Refused(Exception):
    """The store changed nothing."""

    def __init__(self, error: str, **details: Any) -> None:
        super().__init__(error)
        self.error, self.details = error, details


def post(address: str, operation: str, request: Json, timeout: float = 5) -> Json:
    """Raises `Refused`, or `OSError` if no response arrives."""
    headers = {"Content-Type": "application/json"}
    try:
        with closing(HTTPConnection(address, timeout=timeout)) as connection:
            connection.request("POST", f"/{operation}", json.dumps(request), headers)
            reply: Json = json.load(connection.getresponse())
    except (HTTPException, ValueError) as error:
        raise ConnectionError(f"bad response: {error}") from error
    if "error" in reply:
        raise Refused(**reply)
    return reply
