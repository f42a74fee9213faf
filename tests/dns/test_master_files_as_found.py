"""Master files as people have them, judged by BIND's named-compilezone."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from aspen.cli.includes import MasterFiles
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.master_file import MasterFileReader, read_master_file, record_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import ConfigError, MasterFileError

ORIGIN = name_from_text("example.")
PUBLIC = Path(__file__).parents[3] / "shared" / "zonefiles"
HEAD = "$TTL 60\n@ SOA ns1 host 1 3600 900 86400 300\n@ NS ns1\nns1 A 192.0.2.53\n"
needs_judge = pytest.mark.skipif(not shutil.which("named-compilezone"), reason="needs named-compilezone")


def by_bind(file: Path, name: str, folder: Path) -> list[ZoneRecord]:
    """What BIND reads, written with whole names. Raises `CalledProcessError` if it doesn't load the zone."""
    command = "named-compilezone -q -k ignore -n ignore -i none -r ignore -f text -F text -s full -o"
    whole = folder / "whole.zone"
    subprocess.run([*command.split(), whole, name, file], cwd=file.parent, check=True, capture_output=True)
    return [record for _, record in read_master_file(whole.read_bytes(), b"\0")]


def comparable(records: list[ZoneRecord], origin: bytes) -> set[str]:
    """Owners are folded; so are names in the data, where servers may keep letters."""
    return {record_text(record).lower() for record in records if record.owner.endswith(origin)}


def records_of(text: str | bytes) -> list[str]:
    data = text.encode() if isinstance(text, str) else text
    return [record_text(record).replace(".example.", "") for _, record in read_master_file(data, ORIGIN)]


# --- TTLs -----------------------------------------------------------------------------------------

SOA_LINE = "@ {} SOA ns1 host 1 3600 900 86400 7200"


@needs_judge
@pytest.mark.parametrize("soa_ttl", ["", "600"])
@pytest.mark.parametrize("directive", ["", "$TTL 90"])
@pytest.mark.parametrize("stated", ["", "30"])
def test_a_record_without_ttl_has_the_one_that_bind_gives_it(soa_ttl, directive, stated, tmp_path):
    lines = [SOA_LINE.format(soa_ttl), "@ NS ns1", directive, f"ns1 {stated} A 192.0.2.1", "a A 192.0.2.2"]
    file = tmp_path / "example.zone"
    file.write_text("\n".join(lines) + "\n")
    ours = [record for _, record in read_master_file(file.read_bytes(), ORIGIN)]
    assert comparable(ours, ORIGIN) == comparable(by_bind(file, "example", tmp_path), ORIGIN)


def test_the_last_number_of_an_soa_without_ttl_is_the_default_as_windows_dns_writes_it():
    lines = [SOA_LINE.format(""), "a 10 A 192.0.2.1", "b A 192.0.2.2"]
    ttls = [record.ttl for _, record in read_master_file("\n".join(lines).encode(), ORIGIN)]
    assert ttls == [7200, 10, 7200]


# --- $GENERATE ------------------------------------------------------------------------------------


@needs_judge
@pytest.mark.parametrize(
    "line",
    [
        "1-3 host$ A 192.0.2.$",
        "1-3 $ PTR x${0,3,d}.example.net.",
        "1-20/6 a$ TXT ${1,3,x}-$$-\\$",
        "10-300/145 a$ CNAME x${0,6,n}y",
        "10-300/145 a$ CNAME x${0,5,N}y",
        '1-2 h$ MX "10 m$"',
        '1-2 h$ TXT "\\"a $\\" b"',
        "0-2 x${-5} TXT ${-1,3}",
        "1-2 h$ 300 IN A 10.0.0.$",
        "1-2 h$ IN 30 AAAA 2001:db8::${4095,4,X}",
        "1-3 a$ TXT ${+1}",
        "1-9/4 a$ TXT ${0,4,o}",
    ],
)
def test_generate_makes_the_records_that_bind_makes(line, tmp_path):
    file = tmp_path / "example.zone"
    file.write_text(f"{HEAD}$GENERATE {line}\n\tTXT of-ns1\n")
    ours = [record for _, record in read_master_file(file.read_bytes(), ORIGIN)]
    assert len(ours) > 5
    assert comparable(ours, ORIGIN) == comparable(by_bind(file, "example", tmp_path), ORIGIN)


# --- encodings and line ends ----------------------------------------------------------------------


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("size", [1, 7, 10_000])
def test_a_file_is_the_same_in_every_encoding_and_with_all_line_ends(ends, encoding, size):
    text = HEAD + 'a TXT "é" ; ü\nb SOA x y (\n 1 2\n 3 4 5 )\n'
    data = text.replace("\n", ends).encode(encoding)
    reader = MasterFileReader(ORIGIN)
    read = [each for at in range(0, len(data), size) for each in reader.feed(data[at : at + size])]
    assert [*read, *reader.finish()] == read_master_file(text.encode(), ORIGIN)


def test_utf_16_without_a_mark_is_named():
    with pytest.raises(MasterFileError, match="UTF-16 without a byte-order mark"):
        read_master_file(HEAD.encode("utf-16-le"), ORIGIN)
    with pytest.raises(MasterFileError, match="has a NUL octet"):
        read_master_file(f"{HEAD}\0".encode(), ORIGIN)


@needs_judge
def test_the_raw_format_of_bind_is_named(tmp_path):
    file, raw = tmp_path / "example.zone", tmp_path / "raw.zone"
    file.write_text(HEAD)
    command = ["named-compilezone", "-q", "-F", "raw", "-o", raw, "example", file]
    subprocess.run(command, check=True, capture_output=True)
    with pytest.raises(MasterFileError, match="BIND's raw format"):
        read_master_file(raw.read_bytes(), ORIGIN)


def test_windows_says_when_a_record_was_refreshed():
    text = "a [AGE:3578441]\t1200\tA\t192.0.2.1\n  [Aging:3578442] 600 SRV 0 100 389 dc1\n"
    assert records_of(text) == ["a 1200 IN A 192.0.2.1", "a 600 IN SRV 0 100 389 dc1"]


def test_the_signature_of_a_transfer_is_passed_over():
    """`dig -k KEY ZONE AXFR` ends with it."""
    text = "a 60 A 192.0.2.1\nkey.example. 0 ANY TSIG hmac-sha256. 1797974033 300 2 AQI= 4664 NOERROR 0\n"
    assert records_of(text) == ["a 60 IN A 192.0.2.1"]


def test_names_in_data_keep_the_letters_of_their_origin():
    (record,) = records_of("$ORIGIN Sub.EXAMPLE.\nA 60 MX 1 b\n")
    assert record == "a.sub 60 IN MX 1 b.Sub.EXAMPLE."


def test_what_other_servers_call_an_alias_is_set_otherwise():
    with pytest.raises(MasterFileError, match="`aspen record set` gives a name"):
        records_of("a 60 ANAME b\n")


def test_quotes_after_an_equals_sign_begin_another_string():
    assert records_of('a 60 TXT key="some value"\n') == ['a 60 IN TXT "key=" "some value"']


def test_texts_that_are_too_long_are_split_as_by_knot():
    x, y, z = "x" * 255, "y" * 255, "z" * 255
    assert records_of(f'a 60 TXT "{x}1" {y}{z}\na 60 SPF "{x}"\n') == [
        f'a 60 IN TXT "{x}" "1" "{y}" "{z}"',
        f'a 60 IN SPF "{x}"',
    ]


# --- mistakes -------------------------------------------------------------------------------------


def test_all_mistakes_are_told_and_the_other_records_read():
    mistakes: list[MasterFileError] = []
    reader = MasterFileReader(ORIGIN, on_mistake=mistakes.append)
    text = HEAD + 'a A 192.0.2.300\nb A 192.0.2.2\nc SOA x ( y\n"\n 1 )\nd MX m\ne A 192.0.2.5\nf A (\n'
    read = [*reader.feed(text.encode()), *reader.finish()]
    assert [mistake.line for mistake in mistakes] == [5, 8, 10, 12]
    assert {mistake.rule for mistake in mistakes} == {"syntax"}
    assert [record_text(record)[0] for _, record in read[3:]] == ["b", "e"]


def test_a_blank_that_separates_nothing_is_named():
    with pytest.raises(MasterFileError, match="here is another blank"):
        records_of("a\xa0 60 IN\xa0A 192.0.2.1\n")
    with pytest.raises(MasterFileError, match=r"address\)$"):
        records_of('a 60 A "é b"\n')


def test_data_that_its_type_does_not_allow_breaks_the_rule_rdata():
    with pytest.raises(MasterFileError) as caught:
        records_of("a 60 DS 60485 8 2 2BB183AF\n")
    assert (caught.value.line, caught.value.rule) == (1, "rdata")


# --- $INCLUDE -------------------------------------------------------------------------------------


def write_including(folder: Path) -> Path:
    (folder / "more").mkdir()
    (folder / "more" / "deep.zone").write_bytes("\ufeffx A 192.0.2.7\r\n".encode("utf-16-le"))
    (folder / "sub.zone").write_text("@ A 192.0.2.3\nb A 192.0.2.4\n$ORIGIN c\n@ A 192.0.2.5")
    first = folder / "first.zone"
    first.write_text(
        f'{HEAD}a A 192.0.2.2\n$INCLUDE sub.zone s ; comment\n\tTXT "of a"\n'
        '$include "more/deep.zone"\nlast A 192.0.2.300\n'
    )
    return first


def test_included_files_are_read_in_their_place(tmp_path):
    first = write_including(tmp_path)
    mistakes: list[MasterFileError] = []
    reader = MasterFileReader(ORIGIN, on_mistake=mistakes.append)
    files = MasterFiles(first)
    with first.open("rb") as opened:
        read = [each for piece in files.pieces(opened) for each in reader.feed(piece)]
    read += reader.finish()
    assert [record_text(record).replace(".example.", "") for _, record in read[3:]] == [
        "a 60 IN A 192.0.2.2",
        "s 60 IN A 192.0.2.3",
        "b.s 60 IN A 192.0.2.4",
        "c.s 60 IN A 192.0.2.5",
        'a 60 IN TXT "of a"',
        "x 60 IN A 192.0.2.7",
    ]
    assert [(file.name, line) for file, line in (files.where(each.line) for each in read[3:])] == [
        ("first.zone", 5),
        ("sub.zone", 1),
        ("sub.zone", 2),
        ("sub.zone", 4),
        ("first.zone", 7),
        ("deep.zone", 1),
    ]
    assert [files.where(mistake.line) for mistake in mistakes] == [(first, 9)]


@needs_judge
def test_includes_mean_what_they_mean_to_bind(tmp_path):
    first = write_including(tmp_path)
    text = first.read_text().replace("300", "30")
    first.write_text(text)
    (tmp_path / "more" / "deep.zone").write_text("x A 192.0.2.7\n")
    files = MasterFiles(first)
    reader = MasterFileReader(ORIGIN)
    with first.open("rb") as opened:
        ours = [each.record for piece in files.pieces(opened) for each in reader.feed(piece)]
    ours += [each.record for each in reader.finish()]
    assert comparable(ours, ORIGIN) == comparable(by_bind(first, "example", tmp_path), ORIGIN)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("$INCLUDE ../.secret", "is not below"),
        ("$INCLUDE ../other/secret.zone", "is not below"),
        ("$INCLUDE none.zone", "No such file"),
        ("$INCLUDE", "is followed by a file"),
    ],
)
def test_an_include_that_cannot_be_read_is_one_mistake_among_others(line, says, tmp_path):
    (tmp_path / "other").mkdir()
    for name in (".secret", "other/secret.zone"):
        (tmp_path / name).write_text("x A 192.0.2.1\n")
    folder = tmp_path / "zones"
    folder.mkdir()
    first = folder / "first.zone"
    first.write_text(f"{HEAD}{line}\na A 192.0.2.300\nb A 192.0.2.3\n")
    files = MasterFiles(first)
    mistakes: list[MasterFileError] = []
    reader = MasterFileReader(ORIGIN, on_mistake=mistakes.append)
    with first.open("rb") as opened:
        read = [each for piece in files.pieces(opened) for each in reader.feed(piece)]
    read += reader.finish()
    assert [mistake.line for mistake in mistakes] == [5, 6]
    assert says in files.not_included[5]
    assert [record_text(record) for _, record in read[3:]] == ["b.example. 60 IN A 192.0.2.3"]


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (f"{HEAD}$INCLUDE first.zone\n".encode(), "line 5: files include each other more than 16 deep"),
        (HEAD.encode("utf-16-le"), "first.zone: the file looks like UTF-16 without a byte-order mark"),
    ],
)
def test_a_file_that_cannot_be_read_on_says_why(data, says, tmp_path):
    first = tmp_path / "first.zone"
    first.write_bytes(data)
    with first.open("rb") as opened, pytest.raises(ConfigError, match=re.escape(says)):
        list(MasterFiles(first).pieces(opened))


# --- public files ---------------------------------------------------------------------------------

PUBLIC_FILES = (
    [line.split() for line in (PUBLIC / "origins.txt").read_text().splitlines()] if PUBLIC.exists() else []
)


@needs_judge
@pytest.mark.skipif(not PUBLIC_FILES, reason="needs ../shared")
def test_public_files_are_read_as_bind_reads_them(tmp_path):
    compared = 0
    for name, zone in PUBLIC_FILES:
        origin = name_from_text(zone.lower() + ".")
        try:
            right = by_bind(PUBLIC / name, zone, tmp_path)
        except subprocess.CalledProcessError:
            continue
        ours = [record for _, record in read_master_file((PUBLIC / name).read_bytes(), origin)]
        assert comparable(ours, origin) == comparable(right, origin), name
        compared += 1
    assert compared >= 10
