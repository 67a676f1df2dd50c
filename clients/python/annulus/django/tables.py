"""What the adapter reads from the tables file."""

import os
import tomllib
from typing import Any


def _name(entry: dict[str, Any]) -> tuple[str, str]:
    return entry.get("schema", "public"), entry["name"]


def _split(db_table: str) -> tuple[str, str]:
    """Django names a table of another schema as ``"schema"."table"``."""
    schema, _, name = db_table.strip('"').rpartition('"."')
    return schema, name


class Tables:
    """Finds a model's table by its ``db_table``. An unqualified one matches any schema."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        with open(path, "rb") as source:
            file = tomllib.load(source)
        self.slot_count: int = 1 << file.get("slot_bits", 8)
        is_modulo = file.get("slot_function") == "modulo"
        self.modulus: int | None = (
            file.get("modulus", self.slot_count) if is_modulo else None
        )
        self.allows_unenforced: bool = file.get("allow_unenforced", False)
        self._entries = {
            (schema, entry["name"]): (kind, entry.get("tenant"))
            for kind in ("local", "reference", "table")
            for entry in file.get(kind, [])
            for schema in ("", _name(entry)[0])
        }
        self.shared = [_name(entry) for entry in file.get("reference", [])]

    def kind(self, db_table: str) -> str | None:
        """``table`` for a sharded table, ``reference`` or ``local``; None if it is unlisted."""
        return self._entries.get(_split(db_table), (None, None))[0]

    def tenant_column(self, db_table: str) -> str | None:
        """None unless the table is sharded."""
        return self._entries.get(_split(db_table), (None, None))[1]
