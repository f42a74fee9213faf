"""Differential test: compares Aspen's answers with Knot's on generated zones, section by section.

    python tests/support/dns/differential.py --zones 2000 --questions 40 --seed 1

docs/reference/dns.md lists the intentional differences, and `known_difference` recognises exactly those.
"""

import tempfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from pprint import pformat

import dns.message
import typer
from dns.rdatatype import from_text

from aspen.dns.wire.message import DNAME, HTTPS, SVCB
from tests.support.dns.dns_servers import Served
from tests.support.dns.dns_zones import SOA_AND_NS, wire, zone_from_text
from tests.support.dns.knot_peer import Knot, Sections, knot_serving, sections_of
from tests.support.dns.zone_generator import GeneratedZone

TC = 0x0200


def difference(zone: str, question: str, ours: Sections, theirs: Sections) -> str:
    lines = [question, zone]
    for name, one, other in zip(Sections._fields, ours, theirs, strict=True):
        if one != other:
            lines += [f"  {name}:", f"    ours   {pformat(one)}", f"    theirs {pformat(other)}"]
    return "\n".join(lines)


def query_bytes(name: str, rrtype: str, payload: int, number: int) -> bytes:
    """Build a query with one question. A `payload` of 0 omits EDNS."""
    opt = b"\x00\x00\x29" + payload.to_bytes(2, "big") + bytes(6) if payload else b""
    header = number.to_bytes(2, "big") + b"\x01\x00\x00\x01\x00\x00\x00\x00\x00" + bytes((bool(payload),))
    return header + wire(name) + int(from_text(rrtype)).to_bytes(2, "big") + b"\x00\x01" + opt


def known_difference(ours: Sections, theirs: Sections, zone) -> str | None:
    """Return the names of the documented differences that explain a mismatch, or None if they do not."""
    if ours.answer >= theirs.answer and any(
        rrtype == DNAME and rdata.endswith(owner) for owner, rrtype, _, rdata in ours.answer
    ):
        # A DNAME that points below itself. Knot follows it five times and Aspen up to its alias limit. Either
        # may run out of space first.
        return "dname-loop"
    if theirs.flags & TC and ours.answer >= theirs.answer and ours.question == theirs.question:
        return "truncated"  # the client must retry over TCP; Aspen fits more into the same size
    if ours._replace(additional=theirs.additional) != theirs:
        return None
    services = any(record[1] in (SVCB, HTTPS) for record in ours.answer)
    reasons = set()
    for record in ours.additional ^ theirs.additional:
        owner = record[0]
        if owner.startswith(b"\x01*") and record in theirs.additional:
            reasons.add("wildcard")  # Knot adds the wildcard record itself
        elif zone.node(owner) is None and record in ours.additional:
            reasons.add("wildcard")  # Aspen adds the synthesized record
        elif record in theirs.answer:
            reasons.add("repeated")  # Knot repeats a record from the answer section
        elif services and record in ours.additional:
            reasons.add("service")  # Knot omits some records that RFC 9460 §4.1 asks for
        else:
            return None
    return "+".join(sorted(reasons))


def generate(count: int, seed: int) -> list[GeneratedZone]:
    return [GeneratedZone(number, f"{seed}/{number}") for number in range(count)]


def compare(zones: Iterable[GeneratedZone], knot: Knot, questions: int, *, decode: bool) -> tuple:
    """Return the number of queries, the counts of known differences, and the unexplained differences.

    With `decode`, dnspython must also be able to parse each of Aspen's replies.
    """
    asked = 0
    exceptions = Counter[str]()
    differences = []
    for zone in zones:
        reader = zone_from_text(zone.apex, zone.text())
        served = Served(zones=[reader])
        for name, rrtype in zone.questions(questions):
            asked += 1
            query = query_bytes(name, rrtype, (1232, 0, 1232, 4096, 1232)[asked % 5], asked & 0xFFFF)
            reply = served.ask_wire(query)
            if decode:
                dns.message.from_wire(reply)
            ours = sections_of(reply)
            theirs = sections_of(knot.ask(query))
            if ours != theirs and (reason := known_difference(ours, theirs, reader)) is not None:
                exceptions[reason] += 1
            elif ours != theirs:
                differences.append(difference(zone.text(), f"{name} {rrtype}", ours, theirs))
    return asked, exceptions, differences


def main(zones: int = 2_000, questions: int = 40, seed: int = 1, show: int = 5) -> None:
    generated = generate(zones, seed)
    with tempfile.TemporaryDirectory() as folder:
        files = [(zone.apex, SOA_AND_NS + zone.text()) for zone in generated]
        with knot_serving(Path(folder) / "knot", files) as knot:
            asked, exceptions, differences = compare(generated, knot, questions, decode=False)
            log = (Path(folder) / "knot" / "knot.log").read_text()
    print(log[-2000:])
    print(*differences[:show], sep="\n")
    print(f"{zones} zones, {asked} questions: {len(differences)} differences")
    print(f"excused: {dict(exceptions)}")
    raise SystemExit(bool(differences))


if __name__ == "__main__":
    typer.run(main)
