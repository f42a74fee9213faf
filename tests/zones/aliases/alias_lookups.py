"""Looks up an external ALIAS target through a resolver whose records a test provides."""

from ipaddress import ip_address

import dns.message
import dns.name

from aspen.dns.answer.explain import OutsideName
from aspen.errors import NetworkError
from aspen.zones.aliases.targets import look_up
from tests.support.dns.forwarding import ScriptedResolver


def _records(name: str, addresses: str) -> str:
    return "".join(f"{name} {'AAAA' if ':' in address else 'A'} {address}\n" for address in addresses.split())


class TargetResolver:
    """`target` and `ipv4only` list the addresses of two names. If the latter is None, its query fails."""

    def __init__(self, target: str, ipv4only: str | None = "") -> None:
        self.discoveries = 0
        self.fails_discovery = ipv4only is None
        self._script = ScriptedResolver(
            _records("lb.test.", target) + _records("ipv4only.arpa.", ipv4only or "")
        )

    async def query(self, name: bytes, rrtype: int) -> bytes:
        if b"ipv4only" in name:
            self.discoveries += 1
            if self.fails_discovery:
                raise NetworkError("dns_refused", "the server returned SERVFAIL")
        return self._script.respond(dns.message.make_query(dns.name.from_wire(name, 0)[0], rrtype)).to_wire()

    async def look_up(self) -> tuple[list[str], str]:
        """Return the addresses of each type whose lookup has succeeded, and the error."""
        lookup = await look_up(self, OutsideName(dns.name.from_text("lb.test.").to_wire()))
        by_type = [" ".join(map(str, map(ip_address, rdatas))) for rdatas in lookup.addresses.values()]
        return by_type, lookup.error
