"""Converts between protobuf bytes and dicts, with the ``protobuf`` library."""

from collections.abc import Mapping
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from .generated.schema import FILE_DESCRIPTOR_SET


class Malformed(ValueError):
    """The bytes are not a valid message of the expected type."""


class Codec:
    """Decodes and encodes one message type of ``annulus.v1``.

    The field named ``skip`` is treated as unknown, so its contents are never parsed.
    """

    def __init__(self, name: str, skip: str | None = None) -> None:
        self._name = name
        pool = _pool(skip and (name, skip))
        self._class = GetMessageClass(pool.FindMessageTypeByName(f"annulus.v1.{name}"))

    def decode(self, data: bytes) -> dict[str, Any]:
        """Returns every field, with None for an absent optional one; raises ``Malformed``."""
        try:
            return _to_dict(self._class.FromString(data))
        except (DecodeError, UnicodeDecodeError) as error:
            raise Malformed(f"{self._name}: {error}") from None

    def encode(self, fields: Mapping[str, Any]) -> bytes:
        """Writes the fields in number order and omits defaults, as the servers do."""
        return self._class(**fields).SerializeToString(deterministic=True)


@cache
def _pool(skipped: tuple[str, str] | None) -> DescriptorPool:
    """A private pool, because the default one may hold the application's own ``annulus.v1``."""
    pool = DescriptorPool()
    for file in FileDescriptorSet.FromString(FILE_DESCRIPTOR_SET).file:
        for message in file.message_type:
            for field in list(message.field):
                if (message.name, field.name) == skipped:
                    message.field.remove(field)
        pool.AddSerializedFile(file.SerializeToString())
    return pool


def _to_dict(message: Message) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, is_repeated, has_presence, is_message in _layout(message.DESCRIPTOR):
        value = getattr(message, name)
        if is_repeated:
            fields[name] = list(map(_to_dict, value)) if is_message else value[:]
        elif has_presence and not message.HasField(name):
            fields[name] = None
        else:
            fields[name] = _to_dict(value) if is_message else value
    return fields


@cache
def _layout(descriptor: Descriptor) -> list[tuple[str, bool, bool, bool]]:
    """Cached, because reading a descriptor takes longer than decoding a small message."""
    return [
        (field.name, field.is_repeated, field.has_presence, bool(field.message_type))
        for field in descriptor.fields
    ]
