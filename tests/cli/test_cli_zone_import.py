"""`aspen zone import` of files as people have them: what is taken, what is warned of, all mistakes."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import Result

HEAD = "$TTL 300\n@ SOA ns1 hostmaster 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"
SHARED = Path(__file__).parents[3] / "shared" / "inputs"

Aspen = Callable[..., Result]
Import = Callable[..., tuple[int, str, str]]


@pytest.fixture
def bring(one, aspen, tmp_path):
    """Import a text as the zone example.; the file's folder is taken out of what is shown."""

    def run(text: str, *options: str) -> tuple[int, str, str]:
        file = tmp_path / "a.zone"
        file.write_text(text)
        done = aspen("zone", "import", "example", str(file), *options)
        return done.exit_code, done.stdout, done.stderr.replace(f"{tmp_path}/", "")

    return run


def test_all_mistakes_are_named_at_once_with_file_and_line(bring, tmp_path):
    (tmp_path / "more.zone").write_text("\nx NOPE 1\n")
    text = (
        HEAD + "a A 192.0.2.300\nb MX mail\nc CNAME ns1\nc A 192.0.2.1\n$INCLUDE more.zone\nd A 192.0.2.4\n"
    )
    code, out, err = bring(text)
    assert (code, out) == (1, "")
    lines = err.splitlines()
    assert lines[0] == "aspen: nothing was imported: 4 mistakes"
    assert [line.split(": ")[0].strip() for line in lines[1:]] == [
        "a.zone:5",
        "a.zone:6",
        "more.zone:2",
        "a.zone:8",
    ]
    assert "c.example. is an alias, which has no other data" in lines[4]
    told = json.loads(bring(text, "--json")[2])
    assert [mistake["line"] for mistake in told["mistakes"]] == [5, 6, 2, 8]


def test_a_file_that_is_missing_or_unreadable_is_named(bring, aspen, tmp_path):
    code, _, err = bring(HEAD + "$INCLUDE none.zone\na A x\n")
    assert code == 1
    assert [line.split(": ")[0].strip() for line in err.splitlines()[1:]] == ["a.zone:5", "a.zone:6"]
    assert "none.zone: No such file or directory" in err
    (tmp_path / "b.zone").write_bytes(HEAD.encode("utf-16-le"))
    done = aspen("zone", "import", "example", str(tmp_path / "b.zone"))
    assert (done.exit_code, "b.zone: the file looks like UTF-16" in done.stderr) == (2, True), done.stderr


def test_shared_includes_are_read_if_their_folder_is_named(one, aspen, tmp_path):
    """Without that, those beside the file's folder are."""
    (shared := tmp_path / "shared").mkdir()
    (file := tmp_path / "zones" / "a.zone").parent.mkdir()
    for folder in (tmp_path, shared):
        (folder / "common.inc").write_text("@ MX 10 mail.example.net.\n")
    file.write_text(HEAD + "$INCLUDE ../common.inc\n")
    done = aspen("zone", "import", "example", str(file))
    assert done.stdout == "imported 4 records into example., serial 1\n", done.stderr
    file.write_text(HEAD + "$INCLUDE ../shared/common.inc\n")
    refused = aspen("zone", "import", "example", str(file))
    assert (refused.exit_code, f"--include {shared} allows it" in refused.stderr) == (1, True)
    done = aspen("zone", "import", "example", str(file), "--include", str(shared))
    assert done.stdout == "imported 4 records into example., serial 2\n", done.stderr


def test_fifty_mistakes_are_enough(bring):
    _, _, err = bring(HEAD + "a A x\n" * 60)
    assert err.startswith("aspen: nothing was imported: 50 mistakes\n")


def test_what_others_load_is_loaded_with_a_warning(bring, aspen):
    text = (
        HEAD + "www 60 A 192.0.2.2\nwww 30 A 192.0.2.3\nns9.example.net. A 192.0.2.9\n@ MX 10 mail.example\n"
        "bücher A 192.0.2.4\n"
    )
    code, out, err = bring(text)
    assert (code, out) == (0, "imported 7 records into example., serial 1\n")
    assert err.splitlines() == [
        "warning: a.zone:6: its TTL isn't that of its RRset, which takes the lowest (RFC 2181 §5.2)",
        "warning: a.zone:7: `ns9.example.net. 300 IN A 192.0.2.9`: it is outside the zone, and was left out",
        "warning: a.zone:8: `example. 300 IN MX 10 mail.example.example.`: "
        "a name ends in example. twice: is its final dot missing?",
        r"warning: a.zone:9: `b\195\188cher.example. 300 IN A 192.0.2.4`: "
        "the name isn't ASCII: programs ask for its form with xn-- (RFC 5890)",
    ]
    assert aspen("record", "get", "www.example", "A").stdout.split().count("30") == 2


def test_what_readers_will_not_see_as_meant_is_warned_of(bring, aspen):
    doubtful = {
        "@ TXT v=spf1 mx include:a.test -all": "readers join its strings, to `v=spf1mx…`",
        "k._domainkey TXT v=DKIM1; k=rsa; p=MII": "the text ends where `;` begins a comment",
        '@ TXT "v=spf1 –all"': "en dash (U+2013)",
        "@ CAA 0 issue “ca.test”": "left double quotation mark (U+201C), right double",
        "www\u00a0IN A 192.0.2.1": "no-break space (U+00A0)",
        "www\\032 A 192.0.2.1": "a label of the name ends with a blank",
        "@ NS ns2.example.net": "ns2.example.net.example.: the name is in this zone and has no A or AAAA",
        r"\052.w A 192.0.2.1": "write `*` for a wildcard of Route 53",
        "www CNAME shop.example.org": "there is no such name in this zone: was a final dot left out?",
    }
    for line, reason in doubtful.items():
        code, _, err = bring(f"{HEAD}{line}\n")
        assert (code, reason in err, err.count("warning: ")) == (0, True, 1), err
    fine = '@ TXT "v=spf1 mx" " -all"\n@ TXT "v=DKIM1; k=rsa; p=MI" "I"\nt TXT v=spf1\n@ TXT "größer"\n'
    assert bring(HEAD + fine)[2] == ""
    told = json.loads(bring(HEAD + "@ MX 10 mail\n", "--json")[1])
    assert [each["rule"] for each in told["warnings"]] == ["no-address"]
    assert "en dash" in aspen("record", "set", "example", "TXT", "a – b").stderr


def test_a_signed_zone_comes_in_without_its_signatures_or_not_at_all(bring, aspen):
    key = f"@ DNSKEY 257 3 13 {'ab12' * 22}\n"
    text = HEAD + key + "@ NSEC ns1 NS SOA\nns1 NSEC @ A\n@ CDS 0 0 0 00\n"
    code, _, err = bring(text)
    assert code == 1
    assert err.count("Import the zone with --presigned to serve it as it is signed") == 1
    code, out, err = bring(text, "--drop-dnssec")
    assert (code, out) == (0, "imported 3 records into example., serial 1\n")
    assert "warning: 4 records of DNSSEC were left out" in err
    assert "refuse the zone until `aspen zone secure` has signed it with the same key" in err


def test_signatures_are_served_or_left_out(bring):
    code, _, err = bring(HEAD, "--presigned", "--drop-dnssec")
    assert code == 1
    assert "drop_dnssec and presigned exclude each other" in err


def test_a_file_of_another_zone_says_so(bring):
    code, _, err = bring(HEAD.replace("@", "example.org.").replace("ns1", "ns1.example.org."))
    assert code == 1
    assert "none of the file's 3 records is in the zone example." in err


def test_names_of_providers_that_can_mean_one_thing_are_taken(bring, aspen):
    text = (
        "$TTL 300\nexample IN SOA ns1.example. jane.doe@mail.example. 1 7200 900 1209600 300\n"
        "example NS ns1.example\nns1.example A 192.0.2.1\nwww A 192.0.2.2\n"
    )
    code, _, err = bring(text)
    assert (code, err.count("warning: a.zone:2: ")) == (0, 2), err
    assert "names that end in example. twice are read as if they had their final dot" in err
    listed = aspen("record", "list", "example").stdout
    assert r"IN SOA ns1.example. jane\.doe.mail.example. 1 " in listed
    for line in ("example. 300 IN NS ns1.example.", "ns1.example. 300 IN A", "www.example. 300 IN A"):
        assert line in listed


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("+www.example:192.0.2.1:300", "a line of tinydns"),
        ("'example:v=spf1 mx -all", "a line of tinydns"),
        ("@ 86400 AWS ALIAS A x.elb.amazonaws.com. Z35S true", "an alias of Route 53: write `ALIAS`"),
    ],
)
def test_other_formats_are_named(bring, line, says):
    assert says in bring(f"{HEAD}{line}\n")[2]


@pytest.mark.parametrize(
    "lines", ["x ALIAS ns1\nx CNAME ns1\n", "X CNAME ns1\n;aspen x 60 IN ALIAS ns1.example.\n"]
)
def test_a_name_has_either_cname_or_alias(bring, lines):
    code, _, err = bring(HEAD + lines)
    assert code == 1
    assert "x.example. ALIAS ns1.example." in err
    assert "the name has a CNAME, too" in err


def test_what_a_file_lacks_is_told_as_a_line_to_add(bring):
    assert "such as `@ NS ns1.example.`" in bring(HEAD.replace("@ NS ns1\n", ""))[2]
    assert "add `@ SOA ns1." in bring("@ 60 NS ns1\nns1 60 A 192.0.2.1\n")[2]


def test_an_soa_outside_the_zone_is_named_if_the_zone_has_none(bring):
    other = "$ORIGIN .\n@ 300 SOA ns1 host 1 2 3 4 5\n"
    code, _, err = bring(HEAD.replace("@ SOA", f"{other}$ORIGIN example.\n;"))
    assert code == 1
    assert "a.zone:3:" in err
    assert "this is the SOA of ., and the zone example. has none" in err
    assert bring(HEAD + other)[0] == 0


def test_a_host_without_final_dot_is_told_in_a_reverse_zone(one, aspen, tmp_path):
    head = "@ 60 SOA ns.example. host.example. 1 2 3 4 5\n@ 60 NS ns.example.\n"
    (file := tmp_path / "reverse").write_text(f"{head}1 60 PTR a.example.\n2 60 PTR b.example\n")
    done = aspen("zone", "import", "2.0.192.in-addr.arpa", str(file))
    assert [line.split("`: ")[1] for line in done.stderr.splitlines()] == [
        "a host's name ends in 2.0.192.in-addr.arpa.: is its final dot missing?"
    ]
    assert aspen("zone", "delete", "2.0.192.in-addr.arpa").exit_code == 0


def test_a_root_zone_is_imported(one, aspen, tmp_path):
    (file := tmp_path / "root").write_text(". 60 SOA ns1 host 1 2 3 4 5\n. 60 NS ns1\nns1 60 A 192.0.2.1\n")
    done = aspen("zone", "import", ".", str(file))
    assert (done.stdout, done.stderr) == ("imported 3 records into ., serial 1\n", "")
    assert aspen("zone", "delete", ".").exit_code == 0


@pytest.mark.skipif(not SHARED.exists(), reason="needs ../shared")
@pytest.mark.parametrize(
    ("name", "zone", "code"),
    [
        ("cloudflare", "example", 0),
        ("ds-apex", "example", 1),
        ("generate", "example", 0),
        ("loc", "example", 0),
        ("many-mistakes", "example", 1),
        ("missing-dot", "dot.example", 0),
        ("mnemonics", "example", 1),
        ("rrset-ttls", "example", 0),
        ("ttl-windows", "example", 0),
        ("txt-equals", "example", 0),
        ("utf16", "example", 0),
    ],
)
def test_files_that_people_brought(one, aspen, name, zone, code):
    done = aspen("zone", "import", zone, str(SHARED / f"{name}.zone"))
    assert done.exit_code == code, done.stderr
    assert ("warning" in done.stderr) == (name in ("cloudflare", "missing-dot", "rrset-ttls"))


def test_a_zone_comes_from_a_file_or_from_another_server(bring, aspen):
    for wrong in (("example",), ("example", "a.zone", "--from", "127.0.0.1")):
        done = aspen("zone", "import", *wrong)
        assert (done.exit_code, "either a FILE or a server" in done.stderr) == (2, True), done.stderr
    done = aspen("zone", "import", "example", "--from", "ns1.example")
    assert (done.exit_code, "'ns1.example' is not a primary" in done.stderr) == (1, True), done.stderr
    done = aspen("zone", "import", "example", "--from", "127.0.0.1#k.example", "--json")
    assert (done.exit_code, "there is no TSIG key k.example" in done.stderr) == (1, True), done.stderr
