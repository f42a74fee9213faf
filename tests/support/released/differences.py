"""Finds what a program that was written for one output would miss in another."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

PROSE = "message error summary detail hint result reason warnings notes text"
"""Fields with wording for people."""
OF_THE_RUN = """
    revision version lease leases renewed id cursor index term token secret key_tag serial
    .*_(ms|us|s_ago|at|index|revision|serial|bytes) (last|created|expires|modified)(_.*)?
"""
"""Fields with times, counters and random values, which differ between any two nodes."""
COUNTED = "stacks", "parts", "cpu", "refusals", "rcodes"
"""Objects whose keys are data: they count whatever a node has happened to see."""
LEASE_SKEW_S = 10
"""How much the remaining times of a lease may differ, because the two nodes are asked one after the other."""
_VARYING = re.compile("|".join((PROSE + OF_THE_RUN).split()))
_SOA_SERIAL = re.compile(r"\b\d+(?=( \d+){4}\b)")


class Accepted(NamedTuple):
    """A deliberate break, for which the upgrade guide has a step."""

    pattern: str
    reason: str


def differences(old: Any, new: Any, where: str, *, values: bool = True) -> Iterator[str]:
    """Compare two JSON values. `new` may have more fields. Without `values`, compare only their shape."""
    if type(old) is not type(new):
        if values or None not in (old, new):
            yield f"{where} was {old!r:.100}, is {new!r:.100}"
    elif isinstance(old, dict):
        for name, value in old.items():
            if name in COUNTED and isinstance(value, dict) and isinstance(new.get(name), dict):
                continue
            if name == "ttl" and _have_about_the_same_time_left(old, new):
                continue
            if name in new:
                is_stable = values and not _VARYING.fullmatch(name)
                yield from differences(value, new[name], f"{where}.{name}", values=is_stable)
            else:
                yield f"{where}.{name} is missing"
    elif isinstance(old, list):
        if where.endswith("response.settings"):  # A later version may share more of them.
            names = {setting["name"] for setting in old}
            new = [setting for setting in new if setting["name"] in names]
        if values and len(old) != len(new):
            yield f"{where} had {len(old)} items, has {len(new)}: {old!r:.300} became {new!r:.300}"
        else:
            for old_item, new_item in zip(old, new, strict=False):
                yield from differences(old_item, new_item, f"{where}[]", values=values)
    elif values and _comparable(old) != _comparable(new):
        yield f"{where} was {old!r:.300}, is {new!r:.300}"


def unexplained(found: Iterable[str], accepted: Sequence[Accepted]) -> str:
    """Return the differences that aren't accepted, one per line."""
    return "\n".join(each for each in found if not any(re.search(one.pattern, each) for one in accepted))


def _have_about_the_same_time_left(old: dict, new: dict) -> bool:
    """Compare the `ttl` of two exported keys, which counts down, unlike that of a record."""
    is_exported_key = {name.removesuffix("_base64") for name in old} == {"key", "value", "ttl"}
    return is_exported_key and type(new.get("ttl")) is int and abs(old["ttl"] - new["ttl"]) <= LEASE_SKEW_S


def _comparable(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    return _SOA_SERIAL.sub("SERIAL", value)
