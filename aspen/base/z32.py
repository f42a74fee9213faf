"""z-base-32 (Zooko O'Whielacronx, 2002): the text form of public keys in names and URLs.

A 32-byte key has 52 characters: 260 bits, of which the last 4 must be zero. Decoding is strict, so that every
key has exactly one text form.
"""

from __future__ import annotations

from typing import Final

from aspen.errors import IdentityError

ALPHABET: Final = "ybndrfg8ejkmcpqxot1uwisza345h769"
KEY_CHARS: Final = 52
_KEY_BYTES: Final = 32
_PAD_BITS: Final = KEY_CHARS * 5 - _KEY_BYTES * 8

# To give each digit of 5 bits an octet, the number is halved six times, and each upper half is moved up:
# (by how many bits, the mask of the lower halves). That takes half the time of a loop over the digits.
_HALVES: Final = [
    (3 * digits, sum((32**digits - 1) << at for at in range(0, 512, 16 * digits)))
    for digits in (32, 16, 8, 4, 2, 1)
]
_FROM_DIGITS: Final = ALPHABET.encode().ljust(256)

# Digits are read by int(text, 32), far faster than a loop: translate to Python's base-32 digits, and
# other octets to one that int() refuses.
_PYTHON_DIGITS: Final = "0123456789abcdefghijklmnopqrstuv"
TO_DIGITS: Final = bytes(
    ord(_PYTHON_DIGITS[ALPHABET.index(chr(c))]) if chr(c) in ALPHABET else 0xFF for c in range(256)
)


def encode_key(key: bytes) -> str:
    """The 52 lower-case characters of a 32-byte key."""
    if len(key) != _KEY_BYTES:
        raise IdentityError(f"a key is {_KEY_BYTES} bytes, not {len(key)}")
    number = int.from_bytes(key, "big") << _PAD_BITS
    for shift, mask in _HALVES:
        lower = number & mask
        number = lower | (number ^ lower) << shift
    return number.to_bytes(KEY_CHARS, "big").translate(_FROM_DIGITS).decode()


def decode_key(text_untrusted: str | bytes) -> bytes:
    """Read 52 characters.

    Raises `IdentityError` on a wrong length, a character outside the alphabet, or padding
    bits that are not zero.
    """
    if isinstance(text_untrusted, str) and not text_untrusted.isascii():
        raise IdentityError("a z-base-32 key has only ASCII characters")
    raw = text_untrusted.encode() if isinstance(text_untrusted, str) else text_untrusted
    if len(raw) != KEY_CHARS:
        raise IdentityError(f"a z-base-32 key has {KEY_CHARS} characters, not {len(raw)}")
    digits = raw.translate(TO_DIGITS)
    try:
        number = int(digits, 32)
    except ValueError:
        raise IdentityError("a character is not in the z-base-32 alphabet") from None
    if number & ((1 << _PAD_BITS) - 1):
        raise IdentityError("the padding bits of a z-base-32 key must be zero")
    return (number >> _PAD_BITS).to_bytes(_KEY_BYTES, "big")
