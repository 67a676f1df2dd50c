"""The protobuf messages that a client reads and writes, and their constants."""

from .wire import Codec

# Largest message that is read or sent, in bytes: the servers' own limit.
MAX_MESSAGE_BYTES = 64 << 20
SLOTS_PER_SECTION = 1_024
MAX_MEMBERS = 10_000
MAX_SLOT_BITS = 20
MAX_RF = 7
# A header, every member, every slot and every slot's target.
MAX_SECTIONS = 1 + MAX_MEMBERS + 2 * ((1 << MAX_SLOT_BITS) // SLOTS_PER_SECTION)

LAYOUT_SLOTS = 1
JOINING = 1
STATES = {
    1: "joining",
    2: "copying",
    3: "catching_up",
    4: "active",
    5: "draining",
    6: "removed",
}
UP = 1
STEPS = {
    1: "prepared",
    2: "writing",
    3: "copying",
    4: "catching_up",
    5: "verified",
    6: "joint",
    7: "switched",
    # The way back from 7; 8 is the end, and no step.
    9: "flipping_back",
}
WRITING = 2
COPYING = 3
SWITCHED = 7

# A malformed strategy or token list must not affect routing; `placement` decodes them.
SNAPSHOT_HEADER = Codec("SnapshotHeader", skip="strategy")
MEMBER_SECTION = Codec("MemberSection", skip="tokens")

SNAPSHOT_BYTES = Codec("SnapshotBytes")
SLOT_SECTION = Codec("SlotSection")
TARGET_SECTION = Codec("TargetSection")
DELTA = Codec("Delta")
SERVER_LIST = Codec("ServerList")
WATCH_REQUEST = Codec("WatchRequest")
WATCH_EVENT = Codec("WatchEvent")
REPORT_APPLIED_REQUEST = Codec("ReportAppliedRequest")
REPORT_APPLIED_RESPONSE = Codec("ReportAppliedResponse")
