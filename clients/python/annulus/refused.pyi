class Refused(ValueError):
    why: str
    def __init__(self, why: str, message: str) -> None: ...

REASONS: dict[str, str]
