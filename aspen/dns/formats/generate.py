"""Expands the `$GENERATE` directive of a zone file, as BIND does.

`$GENERATE 1-3/2 host$ A 192.0.2.${10}` produces `host1 A 192.0.2.11` and `host3 A 192.0.2.13`. `$` is the
counter, `${offset,width,base}` shifts and formats it, and `$$` or `\\$` is a literal dollar sign.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from aspen.base.limits import ZONE_FILE_GENERATED_RECORDS
from aspen.dns.text.tokens import is_quoted
from aspen.errors import InputError

_GENERATE_RANGE: Final = re.compile(r"(\d{1,9})-(\d{1,9})(?:/(\d{1,9}))?", re.ASCII)
"""Matches `start-stop` or `start-stop/step`."""
_PLACEHOLDER: Final = re.compile(r"\\.|\$\$|\$(?:\{([^}]*)\}?)?", re.DOTALL)
"""Matches an escape, `$$`, `$` or `${…}` in a `$GENERATE` template. Group 1 is the text in the braces."""
_COUNTER_FORMAT: Final = re.compile(r"([+-]?\d{1,9})(?:,(\d{1,3})(?:,([doxXnN]))?)?", re.ASCII)
"""Matches `offset`, `offset,width` or `offset,width,base`."""
_WIDTH_MAX: Final = 255


def expand_generate(words: list[str]) -> Iterator[str]:
    """Return the entries that a `$GENERATE` directive expands to. Raises `InputError` if it is invalid."""
    if len(words) < 4:
        raise InputError("$GENERATE requires a range, an owner, a type and data")
    match = _GENERATE_RANGE.fullmatch(words[0])
    if match is None:
        raise InputError(f"{words[0]!r} is not a range; expected start-stop or start-stop/step")
    start = int(match[1])
    stop = int(match[2])
    step = int(match[3] or 1)
    if stop < start or step < 1:
        raise InputError(f"the range {words[0]} is empty")
    numbers = range(start, stop + 1, step)
    if len(numbers) > ZONE_FILE_GENERATED_RECORDS:
        raise InputError(
            f"$GENERATE can create at most {ZONE_FILE_GENERATED_RECORDS} records, not {len(numbers)}"
        )
    data = words[-1]
    if is_quoted(data):  # The quotes only group the data, and are not part of it.
        data = data[1:-1].replace('\\"', '"')
    template = " ".join((*words[1:-1], data))
    _substitute(template, start)  # Raise now, rather than during iteration, if the template is invalid.
    return (_substitute(template, number) for number in numbers)


def _substitute(template: str, number: int) -> str:
    def replace(match: re.Match[str]) -> str:
        if match[0].startswith("\\"):
            return match[0]
        if match[0] == "$$":
            return "\\$"
        return str(number) if match[1] is None else _format_counter(match[1], number)

    return _PLACEHOLDER.sub(replace, template)


def _format_counter(modifier: str, number: int) -> str:
    """Format the counter according to the `offset,width,base` between the braces of `${…}`."""
    match = _COUNTER_FORMAT.fullmatch(modifier)
    if match is None or int(match[2] or 0) > _WIDTH_MAX:
        raise InputError(f"${{{modifier}}} is not ${{offset,width,base}}, with a base of d, o, x, X, n or N")
    value = number + int(match[1])
    width = int(match[2] or 0)
    base = match[3] or "d"
    if base not in "nN":
        return f"{value:0{width}{base}}"
    if value < 0:
        raise InputError(f"${{{modifier}}} is negative for {number}")
    # Nibble format, as in ip6.arpa: one hex digit per label, in reverse order. The width includes the dots.
    digits = f"{value:0{(width + 1) // 2}{'x' if base == 'n' else 'X'}}"
    text = ".".join(reversed(digits))
    return text + "." if len(text) < width else text
