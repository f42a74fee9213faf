"""Parses and validates LOC records (RFC 1876) the way BIND does.

dnspython is not used here, because it silently drops excess digits and accepts latitudes beyond the poles.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from typing import Final

# An angle is `degrees [minutes [seconds[.fraction]]]`, and has one group for each of these four numbers. The
# lookahead requires at least one digit before or after the decimal point.
_ANGLE: Final = r"(\d+)(?: (\d+)(?: (?=\.?\d)(\d*)(?:\.(\d{0,3}))?)?)?"
# A length is a signed number with up to two decimals and an optional `m`.
_METRES: Final = r"([+-]?(?=\.?\d)\d*(?:\.\d{0,2})?)m?"
# Latitude, longitude and altitude, optionally followed by the size and the horizontal and vertical precision.
_LOCATION: Final = re.compile(
    rf"{_ANGLE} ([NS]) {_ANGLE} ([EW]) {_METRES}(?: {_METRES}(?: {_METRES}(?: {_METRES})?)?)?", re.ASCII
)
_VERSION: Final = 0
_MILLIARCSECONDS_PER_DEGREE: Final = 3_600_000
_EQUATOR: Final = 1 << 31
"""The encoded value of the equator and the prime meridian. Angles are offsets in milliarcseconds."""
_BELOW_SPHEROID_CM: Final = 10_000_000
"""Altitudes are measured from a base 100 km below the WGS 84 reference spheroid."""
_DEFAULT_SIZES_CM: Final = (100, 1_000_000, 1_000)
"""The defaults for the size (1 m), the horizontal precision (10 km) and the vertical precision (10 m)."""
_SIZE_MAX_CM: Final = 9_000_000_099
_RDATA: Final = struct.Struct(">4B3L")
"""Version, size, horizontal precision, vertical precision, latitude, longitude and altitude."""


def read_location(words: Sequence[str]) -> bytes:
    """Parse the text of a LOC record and return its RDATA. Raises `ValueError` if it is invalid."""
    match = _LOCATION.fullmatch(" ".join(words))
    if match is None:
        raise ValueError("expected a location such as 52 22 23.5 N 4 53 32 E -2m")
    # Each angle has four numeric groups, followed by its hemisphere. The lengths come last.
    groups = match.groups()
    latitude = _parse_angle(groups[:4], 90)
    if groups[4] == "S":
        latitude = -latitude
    longitude = _parse_angle(groups[5:9], 180)
    if groups[9] == "W":
        longitude = -longitude
    altitude_cm = _parse_centimetres(groups[10])
    sizes = [
        _encode_size(default if text is None else _parse_centimetres(text))
        for text, default in zip(groups[11:], _DEFAULT_SIZES_CM, strict=True)
    ]
    rdata = _RDATA.pack(
        _VERSION,
        *sizes,
        _EQUATOR + latitude,
        _EQUATOR + longitude,
        _check_range(_BELOW_SPHEROID_CM + altitude_cm, (1 << 32) - 1, "the altitude"),
    )
    check_location(rdata)
    return rdata


def check_location(rdata: bytes) -> None:
    """Raise `ValueError` if the latitude or the longitude is out of range."""
    *_, latitude, longitude, _ = _RDATA.unpack(rdata)
    if (
        abs(latitude - _EQUATOR) > 90 * _MILLIARCSECONDS_PER_DEGREE
        or abs(longitude - _EQUATOR) > 180 * _MILLIARCSECONDS_PER_DEGREE
    ):
        raise ValueError("the latitude must be at most 90 degrees, and the longitude at most 180")


def _parse_angle(parts: Sequence[str | None], max_degrees: int) -> int:
    """Convert degrees, minutes, seconds and the decimals of the seconds to milliarcseconds."""
    degrees, minutes, seconds = (int(part or 0) for part in parts[:3])
    thousandths = int((parts[3] or "").ljust(3, "0"))
    _check_range(degrees, max_degrees, "an angle")
    _check_range(max(minutes, seconds), 59, "a number of minutes or seconds")
    return degrees * _MILLIARCSECONDS_PER_DEGREE + minutes * 60_000 + seconds * 1_000 + thousandths


def _parse_centimetres(text: str) -> int:
    metres, _, decimals = text.lstrip("+-").partition(".")
    amount = int(metres or 0) * 100 + int(decimals.ljust(2, "0"))
    return -amount if text.startswith("-") else amount


def _encode_size(centimetres: int) -> int:
    """Encode a length in one byte: the first digit in the high nibble, and the exponent in the low nibble."""
    _check_range(centimetres, _SIZE_MAX_CM, "a size or precision")
    digits = str(centimetres)
    mantissa = int(digits[0])
    exponent = len(digits) - 1
    return (mantissa << 4) | exponent


def _check_range(number: int, limit: int, field: str) -> int:
    if not 0 <= number <= limit:
        raise ValueError(f"{field} is out of range")
    return number
