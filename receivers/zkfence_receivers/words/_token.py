"""Fencing tokens.

A grant's token is greater than that of every earlier grant of the same lock. The design follows Chubby's sequencer
(Burrows 2006, section 2.4) and Kafka's producer epoch.
"""

import re
from typing import Final, Self

from ._errors import InvalidToken

SEQUENCES_PER_EPOCH: Final = 2**31
MAX_TOKEN: Final = 2**63 - 1

_WIRE: Final = re.compile(r"[1-9][0-9]{0,18}", re.ASCII)


class Token(int):
    """A fencing token: an integer from 1 to 2**63-1.

    Tokens from ZooKeeper are ``epoch * 2**31 + sequence``. Receivers also accept tokens from other coordinators.
    ``str(token)`` is the decimal wire format; logs and messages show ``token.dotted``. Never convert a token to a
    float, which loses precision above 2**53.
    """

    __slots__ = ()

    def __new__(cls, value: int) -> Self:
        """Raises `InvalidToken` unless ``value`` is an ``int`` (not a ``bool``) from 1 to 2**63-1."""
        if isinstance(value, bool) or not isinstance(value, int):
            raise InvalidToken(f"a token must be an integer, got {type(value).__name__} {value!r}")
        if not 1 <= value <= MAX_TOKEN:
            raise InvalidToken(f"a token must be from 1 to 2**63-1, got {value}")
        return super().__new__(cls, value)

    @classmethod
    def of(cls, epoch: int, sequence: int) -> Self:
        """Return the token of contender ``sequence`` in ``epoch``."""
        if not 1 <= epoch < 2**32 or not 0 <= sequence < SEQUENCES_PER_EPOCH:
            raise InvalidToken(f"no token has epoch {epoch} and sequence {sequence}")
        return cls(epoch * SEQUENCES_PER_EPOCH + sequence)

    @classmethod
    def parse(cls, text: object) -> Self:
        """Parse the wire format, ``[1-9][0-9]{0,18}``. Raises `InvalidToken` for anything else."""
        if not isinstance(text, str) or _WIRE.fullmatch(text) is None:
            raise InvalidToken(
                f"a token must be 1 to 19 digits without a leading zero, as returned by str(token), got {text!r}"
            )
        return cls(int(text))

    @property
    def epoch(self) -> int:
        return self // SEQUENCES_PER_EPOCH

    @property
    def sequence(self) -> int:
        return self % SEQUENCES_PER_EPOCH

    @property
    def dotted(self) -> str:
        """The display format, ``epoch.sequence``. It is not a wire format."""
        return f"{self.epoch}.{self.sequence}"
