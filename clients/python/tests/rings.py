"""Small rings in which every slot has the same replicas."""

from array import array

from annulus import Client, messages
from annulus.packing import NONE, pack
from annulus.snapshot import checksum

from .common import ROOT, fixture


def ring(epoch, old, new=(), *, step=3, rf=None, down=(), services=("", "", "")):
    """Nodes n0 to n2 and two slots, which move from `old` to `new`."""

    def packed(handles, width):
        bits, raw = pack(array("H", [*handles, *[NONE] * (width - len(handles))] * 2))
        return {"bits": bits, "handles": raw}

    rf = rf or len(old)
    header = messages.SNAPSHOT_HEADER.decode(fixture()["sections"][0])
    header.update(epoch=epoch, rf=rf, w=1, r=1, slot_bits=1, member_count=3)
    sections = []
    for at, service in enumerate(services):
        member = {"node_id": f"n{at}", "handle": at, "zone": "z", "state": 4}
        member.update(
            endpoint="127.0.0.1:1", service=service, availability=1 + (at in down)
        )
        sections.append(messages.MEMBER_SECTION.encode(member))
    sections.append(messages.SLOT_SECTION.encode({"count": 2, **packed(old, rf)}))
    if new:
        header["transition"] = {"id": 1, "step": step, "changed_slots": 2}
        header["transition"]["replication"] = {"rf": len(new), "w": 1, "r": 1}
        sections.append(
            messages.TARGET_SECTION.encode({"slots": [0, 1], **packed(new, len(new))})
        )
    sections.insert(0, messages.SNAPSHOT_HEADER.encode(header))
    return {"format": 1, "sections": sections, "checksum": checksum(1, sections)}


class Lagging(Client):
    """Receives its next snapshot only when it asks for a refresh."""

    def __init__(self, first, *later):
        super().__init__([], "orders", file=ROOT / "proto/fixtures/v1/steady.snapshot")
        self._offer(first, "test", None)
        self.later = list(later)

    def refresh(self, newer_than, timeout=0.0):
        if self.later:
            self._offer(self.later.pop(0), "test", None)
        return super().refresh(newer_than, min(timeout, 0.01))
