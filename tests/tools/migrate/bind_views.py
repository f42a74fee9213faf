"""A BIND server with four views, whose copies of a zone differ in every way that affects a lookup."""

import random
from collections.abc import Iterator
from pathlib import Path

from tests.support.dns.signed_world import run

PORT = 5353
SECRET = "c2VjcmV0IG9mIHNpeHRlZW4gYnl0ZXM="
SIGNED = "signed.test"
UNSIGNED = "plain.test"
VIEWS = ("guest", "internal", "lab", "external")
CLIENTS = {
    "10.9.0.7": "guest",
    "fd09::7": "guest",
    "10.0.0.0": "internal",
    "10.255.255.255": "internal",
    "10.1.0.7": "internal",  # `lab` has a longer network for it, but comes later.
    "fd00::7": "internal",
    "10.5.5.7": "lab",
    "fd01::7": "lab",
    "10.5.0.7": "external",  # `internal` excludes it.
    "9.255.255.255": "external",
    "11.0.0.0": "external",
    "2001:db8::7": "external",
}
KEYS = {"inside": "internal", "outside": "external"}

CONFIGURATION = """
key inside { algorithm hmac-sha256; secret "SECRET"; };
key outside { algorithm hmac-sha256; secret "SECRET"; };
acl view-keys { key inside; key outside; };
acl company { !10.5.0.0/16; 10.0.0.0/8; fd00::/16; };
controls { };
options {
  directory "FOLDER"; pid-file none; session-keyfile none; dnssec-validation no; recursion no; notify no;
  listen-on port 5353 { 127.0.0.1; }; listen-on-v6 port 5353 { ::1; };
  minimal-responses yes; zero-no-soa-ttl no; allow-transfer { none; };
};
view guest {
  match-clients { !view-keys; 10.9.0.0/16; fd09::/16; };
  include "FOLDER/guest.conf";
  zone "shared.test" { type primary; file "shared.test"; };
};
view internal {
  match-clients { !key outside; key inside; company; };
  allow-transfer { key inside; 10.1.0.7; };
  include "FOLDER/internal.conf";
  zone "shared.test" { in-view guest; };
  zone "intranet.test" { type primary; file "shared.test"; };
  zone "staff.test" { type primary; file "plain.test.internal"; };
};
view lab {
  match-clients { !view-keys; 10.1.0.0/16; 10.5.5.0/24; fd01::/16; };
  include "FOLDER/lab.conf";
  zone "staff.test" { type primary; file "plain.test.lab"; };
};
view external {
  allow-transfer { key outside; };
  include "FOLDER/external.conf";
  zone "shared.test" { in-view guest; };
  zone "public.test" { type primary; file "shared.test"; };
};
"""
PARTIAL_ZONES = ("shared.test", "intranet.test", "staff.test", "public.test")
"""The zones that some views lack."""

_HEAD = "$TTL 300\n@ SOA ns1 hostmaster 1 3600 600 604800 60\n@ NS ns1\nns1 A 192.0.2.1\n"
_NAMES: dict[str, tuple[str, str]] = {
    # Each name's records in `external` and in `internal`. Semicolons separate records.
    "@": ("MX 10 www; TXT apex", "MX 10 www; A 10.0.0.1"),
    "same": ("A 192.0.2.2", "A 192.0.2.2"),
    "www": ("A 192.0.2.3; AAAA 2001:db8::3", "A 10.0.0.3; AAAA 2001:db8::3"),
    "ttl": ("A 192.0.2.4", "30 A 192.0.2.4"),
    "added": ("", "A 10.0.0.5"),
    "hidden": ("A 192.0.2.6; TXT hidden", ""),
    "hidden-type": ("A 192.0.2.7; AAAA 2001:db8::7", "A 192.0.2.7"),
    "to-cname": ("A 192.0.2.8", "CNAME www"),
    "from-cname": ("CNAME www", "TXT data"),
    "alias": ("CNAME www", "CNAME www"),
    "alias-of-added": ("CNAME added", "CNAME added"),
    "alias-of-hidden": ("CNAME hidden", "CNAME hidden"),
    "*.wild": ("A 192.0.2.9", "A 192.0.2.9"),
    "uncovered.wild": ("TXT own", ""),
    "covered.wild": ("", "TXT own"),
    "*.new-wild": ("", "A 10.0.0.10"),
    "*.old-wild": ("CNAME www", ""),
    "leaf.new-empty": ("", "A 10.0.0.11"),
    "leaf.old-empty": ("A 192.0.2.12", ""),
    "emptied": ("A 192.0.2.13", ""),
    "leaf.emptied": ("A 192.0.2.14", "A 192.0.2.14"),
    "new-cut": ("A 192.0.2.15", "NS ns.new-cut"),
    "ns.new-cut": ("A 192.0.2.16", "A 192.0.2.16"),
    "old-cut": ("NS ns.old-cut", "A 10.0.0.17"),
    "ns.old-cut": ("A 192.0.2.18", "A 192.0.2.18"),
    "cut": ("NS ns.cut", "NS ns.cut"),
    "ns.cut": ("A 192.0.2.19", "A 10.0.0.19"),
}
_PARENTS = ("wild", "new-wild", "old-wild", "new-empty", "old-empty")
QUERY_NAMES = (
    *_NAMES,
    *_PARENTS,
    *(
        f"x.{name}"
        for name in (*_PARENTS, "emptied", "hidden", "added", "new-cut", "old-cut", "covered.wild")
    ),
    "missing",
)
QUERY_TYPES = ("A", "AAAA", "TXT", "MX", "NS", "CNAME", "SOA", "DS")


def _records(view: str, seed: int) -> Iterator[str]:
    """Yield a view's records. `guest` and `lab` take each name from either of the other two, at random."""
    rng = random.Random(f"{view} {seed}")
    for name, (external, internal) in _NAMES.items():
        text = {"external": external, "internal": internal}.get(view, rng.choice((external, internal)))
        yield from (f"{name} {record}\n" for record in text.split("; ") if record)
    yield f"view TXT {view}\n"


def write_server(folder: Path, seed: int) -> str:
    """Write `named.conf` and the zone files. Return the DNSKEY record with which all views are signed."""
    key = run(folder, "dnssec-keygen", "-q", "-a", "ECDSAP256SHA256", "-f", "KSK", SIGNED).strip()
    dnskey = (folder / f"{key}.key").read_text().splitlines()[-1]
    (folder / "shared.test").write_text(_HEAD + "view TXT shared\n")
    for view in VIEWS:
        text = _HEAD + "".join(_records(view, seed))
        (folder / f"{UNSIGNED}.{view}").write_text(text)
        (folder / "unsigned").write_text(f"{text}{dnskey}\n")
        run(
            folder,
            "dnssec-signzone",
            "-z",
            "-n",
            "1",
            "-o",
            SIGNED,
            "-f",
            f"{SIGNED}.{view}",
            "unsigned",
            key,
        )
        clauses = (f'zone "{zone}" {{ type primary; file "{zone}.{view}"; }};' for zone in (SIGNED, UNSIGNED))
        (folder / f"{view}.conf").write_text("\n".join(clauses))
    (folder / "named.conf").write_text(CONFIGURATION.replace("FOLDER", str(folder)).replace("SECRET", SECRET))
    return dnskey
