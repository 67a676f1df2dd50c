"""A snapshot's strategy, tokens and buckets. Routing never decodes them."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from .refused import Refused
from .wire import Codec, Malformed

_HEADER = Codec("SnapshotHeader")
_MEMBER = Codec("MemberSection")


class Token(NamedTuple):
    """A token and the node it belongs to."""

    token: int
    node_id: str


class Placement(NamedTuple):
    """How a ring assigns its slots, at one epoch."""

    # slots, tokens, rendezvous, jump, or a name from a newer version.
    strategy: str
    # Tokens of a node of weight 100; 0 for other strategies.
    token_count: int
    # Sorted tokens by node ID. Members without tokens are absent.
    tokens: Mapping[str, tuple[int, ...]]
    # Jump rings: buckets by node ID.
    buckets: Mapping[str, int]


def decode_placement(header: bytes, members: Sequence[bytes]) -> Placement:
    """Decodes verified sections; raises ``Refused``. O(members + tokens)."""
    try:
        fields = _HEADER.decode(header)
        decoded = [_MEMBER.decode(section) for section in members]
    except Malformed as error:
        raise Refused("malformed", str(error)) from None
    tokens, buckets = {}, {}
    for member in decoded:
        node_id = member["node_id"]
        if member["tokens"] != sorted(member["tokens"]):
            raise Refused("malformed", f"tokens of {node_id} are out of order")
        if member["tokens"]:
            tokens[node_id] = tuple(member["tokens"])
        if member["bucket"] is not None:
            buckets[node_id] = member["bucket"]
    return Placement(
        fields["strategy"] or "slots",
        fields["token_count"],
        MappingProxyType(tokens),
        MappingProxyType(buckets),
    )


def next_token(placement: Placement, start: int) -> Token | None:
    """The first token at or after ``start``, wrapping around. Ties go to the first node ID."""
    nearest = (
        Token(tokens[bisect_left(tokens, start) % len(tokens)], node_id)
        for node_id, tokens in placement.tokens.items()
    )
    return min(nearest, key=lambda found: (found.token < start, found), default=None)
