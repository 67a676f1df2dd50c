"""Why bytes were refused. Whoever refuses keeps what is held, counts the reason, and says it."""


class Refused(ValueError):
    """What was received or read is not taken; ``why`` is one of ``REASONS``."""

    why = ""

    def __init__(self, why: str, message: str):
        assert why in REASONS, why
        super().__init__("%s: %s" % (why, message))
        self.why = why


# One word for each reason, as `vectors/README.md` lists them for every client.
REASONS = {
    "length": "the snapshot is empty or too large",
    "checksum": "the bytes are not those that were sent",
    "format": "a newer snapshot format: upgrade this package",
    "malformed": "not a message of its kind, a field that is no value, or sections that do not fit",
    "cluster": "another control plane answered",
    "ring": "another ring was sent",
    "fork": "fork: the client has this epoch with a different checksum",
    "not_newer": "this epoch or a newer one is held",
    "predecessor": "the next epoch does not name the held one as its predecessor",
    "unknown_layout": "unknown layout: upgrade this package",
    "unknown_hash": "unknown hash function: upgrade this package",
    "unknown_state": "a member is read whose state is unknown to this version: upgrade this package",
    "sense": "the snapshot decodes but is inconsistent",
    "base": "a delta from a snapshot that is not the one held",
}
