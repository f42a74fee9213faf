"""Text and octets of records, judged by BIND's named-rrchecker."""

import random
import re
import shutil
import struct
import subprocess
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from aspen.dns.text.presentation import check_rdata, format_rdata, parse_rdata, type_name, type_number
from aspen.dns.text.words import split_words
from aspen.dns.wire.name import ROOT
from aspen.errors import InputError
from tests.dns.record_generator import generate

ORIGIN = b"\7example\0"
SHARED = Path(__file__).parents[3] / "shared" / "inputs"
OCTETS = re.compile(r"TYPE(\d+)\s+\\# (\d+)\s*([0-9A-F ]*)")
needs_judge = pytest.mark.skipif(not shutil.which("named-rrchecker"), reason="needs named-rrchecker")
needs_inputs = pytest.mark.skipif(not SHARED.exists(), reason="needs ../shared")


def judged(lines: Iterable[str]) -> Iterator[tuple[int, bytes] | None]:
    """What BIND makes of each record: type and octets, or None where it refuses."""

    def ask(line: str) -> tuple[int, bytes] | None:
        done = subprocess.run(
            ["named-rrchecker", "-u", "-o", "example."],
            input=f"IN {line}\n",
            capture_output=True,
            text=True,
            timeout=30,
        )
        found = OCTETS.search(done.stdout)
        return None if done.returncode or not found else (int(found[1]), bytes.fromhex(found[3]))

    lines = list(lines)
    known = as_a_zone(lines)
    with ThreadPoolExecutor(4) as pool:
        yield from pool.map(lambda at: known[at] if at in known else ask(lines[at]), range(len(lines)))


def as_a_zone(lines: list[str]) -> dict[int, tuple[int, bytes]]:
    """Type and octets, by position, if BIND reads all records as one zone: a single process, not thousands.

    Left out are types that no zone has below its top.
    """
    zone = ["$TTL 60", "@ SOA a a 1 1 1 1 1", "@ NS a", "a A 192.0.2.1"]
    zone += [f"r{at} {line}" for at, line in enumerate(lines) if line.split()[0] not in ("SOA", "MD", "MF")]
    lenient = [word for check in "kmnrMSW" for word in (f"-{check}", "ignore")]
    done = subprocess.run(
        ["named-compilezone", "-q", "-i", "none", *lenient, "-F", "raw=0", "-o", "-", "example", "-"],
        input="\n".join([*zone, ""]).encode(),
        capture_output=True,
        timeout=30,
    )
    if done.returncode:
        return {}
    found, at = {}, 12
    while at < len(done.stdout):  # sets of records, each with its size, type and owner
        size, _, rrtype, _, _, count, name = struct.unpack_from("!IHHHIIH", done.stdout, at)
        owner, data = (
            done.stdout[at + 21 : at + 21 + done.stdout[at + 20]],
            done.stdout[at + 22 + name : at + size],
        )
        if owner.startswith(b"r"):
            assert count == 1
            found[int(owner[1:])] = (rrtype, data)
        at += size
    return found


def read(rrtype: str, data: str) -> tuple[int, bytes]:
    number = type_number(rrtype)
    return number, parse_rdata(number, split_words(data), ORIGIN)


@needs_judge
def test_records_of_all_types_are_read_and_written_as_bind_does():
    records = generate(2_000, seed=2026)
    right = list(judged(f"{rrtype} {data}" for rrtype, data in records))
    assert sum(octets is None for octets in right) == 0
    ours = [read(rrtype, data) for rrtype, data in records]
    assert [(r, o, b) for r, o, b in zip(records, ours, right, strict=True) if o != b] == []
    written = [f"{type_name(number)} {format_rdata(number, rdata)}" for number, rdata in ours]
    again = judged(written)
    assert [(w, o, b) for w, o, b in zip(written, ours, again, strict=True) if o != b] == []
    for number, rdata in ours:
        check_rdata(number, rdata)


REFUSED = [
    r'TXT "\06"',
    r"TXT a\1",
    "DS 1 8 SHA-512 ab",
    "DNSKEY ZONE|SEP 3 8 AQID",
    "TLSA 256 1 1 ab",
    "LOC 90 0 0.001 N 0 E 0",
    "LOC 0 N 180 0 1 W 0",
    "LOC 0 60 N 0 E 0",
    "LOC 0 N 0 E 1.005m",
    "LOC 0 N 0 E 0 90000001",
    r"LOC \# 16 00121613934fdce8a69fb20000989680",
    *(
        f'NAPTR 1 2 "u" "E2U+sip" "{expression}" .'
        for expression in (
            "!^*$!a!",
            "!a++!a!",
            "!(a!a!",
            "!a|!a!",
            "![a!a!",
            "![^]!a!",
            "![b-a]!a!",
            "![[:foo:]]!a!",
            "!a{2,1}!a!",
            "!a{300}!a!",
            "!!a!",
            "![" + 48 * "[.a.]" + "!a!",  # with nothing to try again and again
            "!a!b!x",
            "!a!b",
            "iaibi",
            r"!(a)!\\2!",
            r"!(a)!\\0!",
        )
    ),
]


@needs_judge
@pytest.mark.parametrize("line", REFUSED)
def test_what_bind_refuses_is_refused(line):
    assert list(judged([line])) == [None]
    rrtype, data = line.split(" ", 1)
    with pytest.raises(InputError):
        read(rrtype, data)


def mutated(rdata: bytes, chosen: random.Random) -> bytes:
    at, octet = chosen.randint(0, len(rdata)), bytes((chosen.choice([0, 1, 2, 255, chosen.getrandbits(8)]),))
    return chosen.choice(
        [
            rdata[:at],
            rdata[:at] + rdata[at + 1 :],
            rdata[:at] + octet + rdata[at:],
            rdata[:at] + octet + rdata[at + 1 :],
        ]
    )


@needs_judge
def test_octets_that_bind_refuses_are_refused(tmp_path):
    """BIND as a secondary would refuse the whole zone."""
    chosen = random.Random(2)
    records = []
    for kind, data in generate(4_000, seed=2):
        if kind not in ("SOA", "MD", "MF"):
            rrtype, rdata = read(kind, data)
            records.append((rrtype, mutated(rdata, chosen)))
    lines = ["$TTL 60", "@ SOA a a 1 1 1 1 1", "@ NS a", "a A 192.0.2.1"]
    first = len(lines) + 1
    lines += [
        f"r{at} TYPE{rrtype} \\# {len(rdata)} {rdata.hex()}" for at, (rrtype, rdata) in enumerate(records)
    ]
    (tmp_path / "zone").write_text("\n".join([*lines, ""]))
    command = ["named-checkzone", "-i", "none", "-k", "ignore", "example", "zone"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30, check=False)
    refused = [
        records[int(line) - first] for line in re.findall(r"dns_rdata_fromtext: zone:(\d+)", done.stdout)
    ]
    assert len(refused) > 1_000
    taken = []
    for rrtype, rdata in refused:
        try:
            check_rdata(rrtype, rdata)
        except InputError:
            continue
        taken.append((type_name(rrtype), rdata.hex()))
    assert taken == []


ODD_WORDS = [
    "", "a", "-1", "256", "65536", "9" * 20, '"', '""', ".", "..", "é", "\udc80", "\\", "(", "=", "a=", "0x",
    "::", "1h", "A|B", "ZONE|", "-", "²", "\\300", "AQI", "abc", "1:0.0.0.0/33", "mandatory=", "key99999=a",
    'alpn="', "TYPE65536",
]  # fmt: skip


def test_any_word_in_a_record_is_read_or_refused():
    """A typing mistake is an error of one kind, whatever the type."""
    chosen = random.Random(14)
    refused = 0
    for kind, data in generate(2_000, seed=14):
        rrtype, words = type_number(kind), split_words(data) or [""]
        words[chosen.randrange(len(words))] = chosen.choice(ODD_WORDS)
        try:
            rdata = parse_rdata(rrtype, words, ORIGIN)
        except InputError:
            refused += 1
        else:
            check_rdata(rrtype, rdata)
    assert refused > 1_000


@needs_inputs
def test_the_types_that_people_bring_have_the_right_octets():
    lines = (SHARED / "record-types.txt").read_text("utf-8").splitlines()
    records = [line for line in lines if not line.startswith("#")]
    pairs = list(zip(records[::2], records[1::2], strict=True))
    for line, right in pairs:
        _, rrtype, data = line.split(" ", 2)
        found = OCTETS.search(right)
        assert found is not None
        assert read(rrtype, data) == (int(found[1]), bytes.fromhex(found[3])), line
    assert pairs


@needs_inputs
def test_data_that_its_type_does_not_allow_is_refused():
    lines = (SHARED / "malformed-records.txt").read_text("utf-8").splitlines()
    records = [line.split(" ", 2)[1:] for line in lines if line and not line.startswith("#")]
    taken = []
    for rrtype, data in records:
        try:
            taken.append((rrtype, data, read(rrtype, data)))
        except InputError:
            continue
    assert taken == []
    assert records


def test_what_is_no_data_of_its_type_is_shown_as_octets():
    short = b"\xec\x45\x08\x02" + bytes(20)
    assert format_rdata(43, short) == f"\\# 24 ec450802{'00' * 20}"
    with pytest.raises(InputError, match="no DS data"):
        check_rdata(43, short)
    assert format_rdata(43, b"\0\1\5\0") == "\\# 4 00010500"
    assert format_rdata(2, ROOT) == "."
