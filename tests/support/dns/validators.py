"""Runs delv and Unbound as resolvers and DNSSEC validators. A trust anchor is `DS <data>` or `DNSKEY
<data>`."""

import asyncio
import contextlib
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype

from tests.support.dns.signed_world import run
from tests.support.peers.daemon import ExitedEarly
from tests.support.peers.unbound import UnboundPeer
from tests.support.waiting import eventually

RESOLVER_OPTIONS = """
  do-not-query-localhost: no
  use-caps-for-id: yes
  minimal-responses: no
  local-zone: "test." nodefault
  hide-identity: yes"""


@contextlib.contextmanager
def unbound(folder: Path, *lines: str) -> Iterator[int]:
    """Run Unbound with these extra configuration lines, and yield its port. It can reach only loopback."""
    settings = "\n".join(["  outgoing-interface: 127.0.0.1", RESOLVER_OPTIONS, *lines])
    with _started_on_a_free_port(folder, settings) as peer:
        yield peer.port


def _started_on_a_free_port(folder: Path, settings: str) -> UnboundPeer:
    for _ in range(4):
        with contextlib.suppress(ExitedEarly):  # another test run may have taken the port
            return UnboundPeer(folder, settings).start()
    return UnboundPeer(folder, settings).start()


async def ask(port: int, name: str, rrtype: str, **options: Any) -> dns.message.Message:
    """Send a query, retrying until the server answers."""
    query = dns.message.make_query(name, rrtype, **options)

    async def replies() -> list[dns.message.Message]:
        with contextlib.suppress(dns.exception.Timeout, OSError):
            return [(await dns.asyncquery.udp_with_fallback(query, "127.0.0.1", timeout=1, port=port))[0]]
        return []

    return (await eventually(replies, f"port {port} answers {name} {rrtype}", 30))[0]


def outline(reply: dns.message.Message) -> str:
    """Return the types in the answer section and in the authority section, separated by a slash."""
    sections = reply.answer, reply.authority
    return "/".join(" ".join(dns.rdatatype.to_text(each.rdtype) for each in section) for section in sections)


async def delv(folder: Path, port: int, zone: str, anchors: list[str], name: str, rrtype: str) -> str:
    lines = []
    for kind, *numbers, data in (anchor.split(None, 4) for anchor in anchors):
        lines.append(f'"{zone}" static-{"ds" if kind == "DS" else "key"} {" ".join(numbers)} "{data}";')
    (folder / "anchors").write_text(f"trust-anchors {{ {' '.join(lines)} }};\n")
    options = "-a", "anchors", "@127.0.0.1", "-p", str(port), f"+root={zone}"
    return await asyncio.to_thread(run, folder, "delv", *options, name, rrtype)


def strict_unbound(folder: Path, zone: str, anchors: list[str], *lines: str) -> AbstractContextManager[int]:
    """Run a strict validating Unbound with aggressive NSEC caching (RFC 8198), and yield its port."""
    strict = "  aggressive-nsec: yes", "  harden-below-nxdomain: yes", "  harden-algo-downgrade: yes"
    trusted = [f'  trust-anchor: "{zone} IN {anchor}"' for anchor in anchors]
    return unbound(folder, '  module-config: "validator iterator"', *strict, *trusted, *lines)


def stub(zone: str, port: int) -> str:
    return f'stub-zone:\n  name: "{zone}"\n  stub-addr: 127.0.0.1@{port}'


async def resolved(resolver: int, name: str, rrtype: str) -> tuple[str, bool, int]:
    """Return the RCODE, whether the answer is secure, and the number of RRsets other than RRSIG."""
    reply = await ask(resolver, name, rrtype, want_dnssec=True)
    data = [rrset for rrset in reply.answer if rrset.rdtype != dns.rdatatype.RRSIG]
    return dns.rcode.to_text(reply.rcode()), bool(reply.flags & dns.flags.AD), len(data)
