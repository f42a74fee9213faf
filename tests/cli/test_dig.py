"""Tests that `aspen dig` understands dig's command line, and compares its output with dig's."""

import json
import shlex
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import dns.edns
import dns.flags
import dns.message
import pytest
from structlog.testing import capture_logs

from aspen.config import HttpsConfig
from tests.support.cli.documented import blocks_for
from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.ports import free_port
from tests.support.programs import needs
from tests.support.real_node import node_in_thread, url_of

needs_dig = needs("dig")

RECORDS = {
    "A": "192.0.2.1",
    "AAAA": "::ffff:192.0.2.1",
    "CAA": '0 issue "ca.example"',
    "CERT": f"PKIX 1 RSASHA256 {'QUJD' * 30}",
    "HIP": "2 200100107b1a74df365639cc39f1d578 QUJD ns1",
    "HTTPS": "1 . alpn=h2,h3 port=8443 ipv4hint=192.0.2.1",
    "L64": "0 0abb:0000:555f:ab92",
    "LOC": "52 22 23.000 N 4 53 32.000 E -2.00m 1m 10000m 10m",
    "MX": "10 ns1",
    "NAPTR": '100 10 "U" "E2U+sip" "!^.*$!sip:info@example.com!" .',
    "OPENPGPKEY": "QUJD" * 40,
    "SRV": "0 5 443 ns1",
    "SSHFP": f"4 2 {'ab' * 32}",
    "TLSA": f"3 1 1 {'cd' * 32}",
    "TXT": r'"two words" "a \"quote\"; \200"',
    "TYPE65280": rf"\# 40 {'ef' * 40}",
    "URI": '10 1 "https://example.com/"',
}
FILLER_RECORDS = 400
"""This many long records need several messages in a zone transfer."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    https = HttpsConfig(port=free_port(), dot_port=free_port(), enable_doq=False, domains=("localhost",))
    with capture_logs(), node_in_thread(folder, dns={"https_config": https}) as thread:
        url = url_of(thread.node)
        lines = ["$TTL 300", "@ SOA ns1 hostmaster 1 7200 900 1209600 300", "@ NS ns1", "ns1 A 192.0.2.53"]
        lines += [f"www {rrtype} {data}" for rrtype, data in RECORDS.items()]
        lines += ["alias-with-a-long-name CNAME www", "big TXT " + f"{'x' * 250} " * 3]
        lines += [f"filler{number} TXT {'x' * 250}" for number in range(FILLER_RECORDS)]
        (folder / "zone").write_text("\n".join(lines))
        for line in (
            f"zone import example.com {folder / 'zone'}",
            "zone configure example.com --transfer-acl 127.0.0.1",
            "zone secure example.com",
            "zone create 192.0.2.0/24 --ns ns1.example.com. --record '1 PTR www.example.com.'",
            "zone create 2001:db8::/32 --ns ns1.example.com.",
            "record set 2001:db8::1 PTR www.example.com.",
        ):
            aspen("--addr", url, *shlex.split(line))
        status = json.loads(aspen("--addr", url, "cluster", "status", "--json").stdout)
        yield SimpleNamespace(url=url, port=status["dns"]["port"], https=https)


@pytest.fixture
def dig(server):
    def run(line: str, code: int | None = 0, says: str = "") -> str:
        return aspen("--addr", server.url, "dig", *shlex.split(line), code=code, says=says).stdout

    return run


@needs_dig
@pytest.mark.parametrize(
    "line",
    [
        *[f"+short www.example.com {rrtype}" for rrtype in RECORDS],
        *[f"+short example.com {rrtype}" for rrtype in ("SOA", "NS", "DNSKEY", "NSEC")],
        "+short +dnssec www.example.com",
        "+short +nosplit example.com DNSKEY",
        "+short +split=10 www.example.com TLSA",
        "+short -x 192.0.2.1",
        "-x 2001:db8::1 +short",
        "MX www.example.com IN +short +vc",
        "-t aaaa -q www.example.com -c IN -4 +short",
        "+noall +answer alias-with-a-long-name.example.com",
        "+noall +ans +auth +add www.example.com MX",
        "+noall +answer +nottlid www.example.com",
        "+noall +answer +nottlid +noclass www.example.com",
        "+noall +answer example.com AXFR",
    ],
)
def test_output_equals_dig(server, dig, line):
    line = f"@127.0.0.1 -p {server.port} {line}"
    expected = subprocess.run(["dig", "-r", *line.split()], capture_output=True, text=True, check=True).stdout
    assert dig(line) == expected != ""


def test_local_node_is_queried_at_its_dns_address(tmp_path):
    with capture_logs(), node_in_thread(tmp_path, dns={"host": "127.0.0.2"}) as thread:
        shown = aspen("--addr", url_of(thread.node), "dig", "version.bind", "CH", "TXT", "+stats").stdout
    assert ";; SERVER: 127.0.0.2#" in shown


def test_address_is_looked_up_in_reverse(dig):
    assert dig("192.0.2.1 +short", says="is read as 1.2.0.192.in-addr.arpa") == "www.example.com.\n"


@pytest.mark.parametrize(("line", "question"), [("mx", "mx. IN A"), ("ch NS", "ch. IN NS"), ("@", ". IN A")])
def test_name_may_look_like_something_else(dig, line, question):
    assert json.loads(dig(f"{line} --json", Exit.FAILED))["question"] == question


def test_short_output_explains_an_error(dig):
    assert dig("+short example.org", Exit.FAILED, says="the server answered REFUSED") == ""


@pytest.mark.parametrize(
    ("options", "transport"),
    [
        ("", "UDP"),
        ("+tcp", "TCP"),
        ("+tls -p {dot_port}", "TLS"),
        ("+https -p {https_port}", "HTTPS"),
        ("+https-get -p {https_port}", "HTTPS"),
        ("+http-plain", "HTTP"),
    ],
)
def test_transport(server, dig, options, transport):
    options = options.format(dot_port=server.https.dot_port, https_port=server.https.port)
    shown = dig(f"www.example.com +short +stats {options}")
    assert shown.startswith("192.0.2.1\n")
    assert shown.endswith(f"({transport})\n")


def test_certificate_is_verified_on_request(server, dig):
    dig(f"www.example.com +tls +tls-ca -p {server.https.dot_port}", Exit.FAILED, "is not trusted")


def test_truncated_response_is_kept_with_ignore(dig):
    assert "tc" in json.loads(dig("big.example.com TXT +noedns +ignore --json", None))["flags"]
    assert "tc" not in json.loads(dig("big.example.com TXT +noedns --json"))["flags"]


def exchange(options: str, *edns_options: dns.edns.Option) -> tuple[dns.message.Message, str]:
    """Answer one query of `aspen dig`. Return the query and the command's output."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock, ThreadPoolExecutor() as pool:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(30)
        line = f"dig a.test @127.0.0.1 -p {sock.getsockname()[1]} +timeout=30s {options}"
        result = pool.submit(aspen, *line.split(), code=Exit.NOT_FOUND)
        wire, client = sock.recvfrom(512)
        query = dns.message.from_wire(wire)
        response = dns.message.make_response(query)
        response.use_edns(options=list(edns_options))
        sock.sendto(response.to_wire(), client)
        return query, result.result().stdout


@pytest.mark.parametrize(
    ("options", "flags"),
    [("", "RD AD"), ("+norecurse", "AD"), ("+norec +noad +cd", "CD"), ("+norec +rec", "RD AD")],
)
def test_header_flags(options, flags):
    query, _ = exchange(options)
    assert dns.flags.to_text(query.flags) == flags


def test_edns_options():
    query, shown = exchange("+dnssec +bufsize=4000 +nsid", dns.edns.NSIDOption(b"ns1"))
    assert (query.ednsflags, query.payload) == (dns.flags.DO, 4_000)
    assert [option.otype for option in query.options] == [dns.edns.NSID]
    assert 'NSID: 6e 73 31 ("ns1")' in shown


def test_edns_can_be_turned_off():
    query, _ = exchange("+noedns")
    assert query.edns == -1


def test_extended_errors_have_names():
    _, shown = exchange("", *map(dns.edns.EDEOption, [*range(31), 60_000]))
    assert all(f"extended error {code} (" in shown for code in range(31))
    assert "extended error 19 (stale NXDOMAIN answer)\n" in shown
    assert "extended error 60000\n" in shown


def test_tries_limits_the_queries():
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        server = "@{}:{}".format(*sock.getsockname())
        aspen("dig", "a.test", server, "+time=10ms", "+tries=3", code=Exit.UNAVAILABLE, says="timed out")
        sock.setblocking(False)
        assert len({sock.recv(512) for _ in range(3)}) == 1
        with pytest.raises(BlockingIOError):
            sock.recv(512)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("a.test +trace", "+trace: `aspen dig` doesn't support this"),
        ("a.test +nocrypto", "doesn't support this"),
        ("a.test +yaml", "use --json"),
        ("a.test +short --json", "remove +short"),
        ("a.test +shrot", "no such query option"),
        ("a.test +t", "could mean"),
        ("a.test +short=1", "takes no value"),
        ("a.test +timeout", "needs a value"),
        ("a.test +timeout=soon", "not a valid duration"),
        ("a.test +tries=0", "from 1 to 100"),
        ("a.test +tls-ca", "need +tls or +https"),
        ("a.test +noedns +dnssec", "need EDNS"),
        ("a.test -y key:secret", "TSIG"),
        ("a.test b.test", "one name at a time"),
        ("a.test A MX", "one type at a time"),
        ("a.test @127.0.0.1 @::1", "one server"),
        ("a.test @127.0.0.1:1 -p 2", "different ports"),
        ("-x a.test", "needs an IPv4 or IPv6 address"),
        ("+short", "give a name"),
    ],
)
def test_nothing_is_ignored(dig, line, problem):
    dig(line, Exit.USAGE, problem)


def test_documented_queries_succeed(server, request):
    (blocks,) = blocks_for(request).values()
    for line in "\n".join(blocks).replace("5300", str(server.port)).splitlines():
        if line:
            aspen("--addr", server.url, *shlex.split(line, comments=True)[1:])
