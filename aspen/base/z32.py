"""z-base-32 (Zooko O'Whielacronx, 2002), the encoding of public keys in domain names and URLs.

A 32-byte key is encoded as 52 characters. They represent 260 bits, of which the last 4 must be zero. Decoding
is strict, so that every key has exactly one encoding.
"""

from __future__ import annotations

from typing import Final

from aspen.errors import IdentityError

ALPHABET: Final = "ybndrfg8ejkmcpqxot1uwisza345h769"
KEY_CHARS: Final = 52
_KEY_BYTES: Final = 32
_PAD_BITS: Final = KEY_CHARS * 5 - _KEY_BYTES * 8

# Encoding spreads the key out so that each 5-bit digit occupies one byte, which is twice as fast as looping
# over the digits. The key starts as one group of 64 digits, which will occupy 512 bits. Each step splits
# every group in half and shifts the upper half left. The shift is 3 bits for each digit in the lower half,
# because each of those digits will grow from 5 bits to 8.
#
# A step is a pair: the shift, and a mask that selects the lower half of every group. `digits` is the number
# of digits in each half.
_SPREAD_STEPS: Final = [
    (3 * digits, sum((32**digits - 1) << offset for offset in range(0, 512, 16 * digits)))
    for digits in (32, 16, 8, 4, 2, 1)
]
_FROM_DIGITS: Final = ALPHABET.encode().ljust(256)  # `bytes.translate` needs a table of 256 entries.

# Decoding uses int(text, 32), which is far faster than a loop. The table translates the alphabet to Python's
# base-32 digits. Every other byte becomes 0xFF, which int() rejects.
_PYTHON_DIGITS: Final = "0123456789abcdefghijklmnopqrstuv"
_TO_DIGITS: Final = bytes(
    ord(_PYTHON_DIGITS[ALPHABET.index(chr(c))]) if chr(c) in ALPHABET else 0xFF for c in range(256)
)
# Four more digits fill the last byte, so that the key is cut out without arithmetic on a large number.
_FILLER_DIGITS: Final = b"0000"
_FILLED_BYTES: Final = 35


def encode_key(key: bytes) -> str:
    """Encode a 32-byte key as 52 lower-case characters."""
    if len(key) != _KEY_BYTES:
        raise IdentityError(f"a key is {_KEY_BYTES} bytes, not {len(key)}")
    number = int.from_bytes(key, "big") << _PAD_BITS
    for shift, mask in _SPREAD_STEPS:
        lower = number & mask
        upper = number ^ lower
        number = lower | (upper << shift)
    return number.to_bytes(KEY_CHARS, "big").translate(_FROM_DIGITS).decode()


def decode_key(text_untrusted: str | bytes) -> bytes:
    """Decode a 52-character key.

    Raises `IdentityError` for a wrong length, a character outside the alphabet, or non-zero padding bits.
    """
    if isinstance(text_untrusted, str) and not text_untrusted.isascii():
        raise IdentityError("a z-base-32 key has only ASCII characters")
    raw = text_untrusted.encode() if isinstance(text_untrusted, str) else text_untrusted
    if len(raw) != KEY_CHARS:
        raise IdentityError(f"a z-base-32 key has {KEY_CHARS} characters, not {len(raw)}")
    try:
        number = int(raw.translate(_TO_DIGITS) + _FILLER_DIGITS, 32)
    except ValueError:
        raise IdentityError("a character is not in the z-base-32 alphabet") from None
    padded = number.to_bytes(_FILLED_BYTES, "big")
    if padded[_KEY_BYTES]:
        raise IdentityError("the padding bits of a z-base-32 key must be zero")
    return padded[:_KEY_BYTES]
