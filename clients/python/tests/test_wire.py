"""The client's use of the protobuf library."""

import subprocess
import sys
import unittest

from annulus import messages
from annulus.wire import Malformed

from .common import ROOT, fixture, opened, why, with_section

APPLICATION = """
from google.protobuf import descriptor_pb2, descriptor_pool

def register(file, message):
    proto = descriptor_pb2.FileDescriptorProto(name=f"annulus/v1/{file}", package="annulus.v1")
    proto.message_type.add(name=message)
    descriptor_pool.Default().AddSerializedFile(proto.SerializeToString())

register("common.proto", "SnapshotBytes")
from annulus.testing import FakeRing
register("watch.proto", "WatchEvent")
assert FakeRing(["n1"]).lookup("key").owner.node_id == "n1"
"""


class Wire(unittest.TestCase):
    def test_an_application_can_register_its_own_annulus_messages(self) -> None:
        command = [sys.executable, "-c", APPLICATION]
        subprocess.run(command, cwd=ROOT / "clients/python", check=True, timeout=60)

    def test_sections_are_encoded_as_the_server_encodes_them(self) -> None:
        message = fixture("transition")
        codecs = [
            messages.SNAPSHOT_HEADER,
            *[messages.MEMBER_SECTION] * len(opened(message).snapshot.members),
            messages.SLOT_SECTION,
            messages.TARGET_SECTION,
        ]
        for codec, section in zip(codecs, message["sections"], strict=True):
            self.assertEqual(codec.encode(codec.decode(section)), section)

    def test_the_last_value_of_a_field_wins(self) -> None:
        self.assertEqual(messages.SLOT_SECTION.decode(b"\x08\x01\x08\x02")["first"], 2)

    def test_invalid_utf8_is_malformed(self) -> None:
        with self.assertRaises(Malformed):
            messages.MEMBER_SECTION.decode(b"\x0a\x02\xc3\x28")

    def test_a_malformed_strategy_does_not_affect_routing(self) -> None:
        good = fixture()
        header = good["sections"][0] + b"\x9a\x01\x02\xc3\x28"
        self.assertIsNone(why(with_section(good, 0, header)))

    def test_too_many_sections_are_refused(self) -> None:
        sections = [b"x"] * (messages.MAX_SECTIONS + 1)
        self.assertEqual(why({**fixture(), "sections": sections}), "length")
