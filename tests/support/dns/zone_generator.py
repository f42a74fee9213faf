"""Generates small zones and queries from a seed, rich in the edge cases where servers differ."""

import random
from collections.abc import Iterator

_LABELS = ("a", "b", "c", "d", "ns", "Mail", "_tcp", "*", "x\\.y", "a")
_RDATA_TYPES = ("A", "AAAA", "TXT", "MX", "SRV", "CAA", "HTTPS", "SVCB", "NAPTR", "TLSA", "SSHFP", "PTR")
_RDATA_TYPES += ("TYPE65400", "SPF", "URI", "RP", "HINFO", "LOC", "AFSDB", "BIG", "TWO")
QTYPES = ("A", "A", "AAAA", "TXT", "MX", "NS", "CNAME", "DNAME", "DS", "ANY", "SOA", "SRV", "HTTPS", "PTR")
QTYPES += ("TYPE65400", "CAA", "RRSIG", "NSEC", "DNSKEY")


class GeneratedZone(random.Random):
    """A random valid zone. `records` is keyed by relative owner name, with `@` for the apex."""

    def __init__(self, number: int, seed: str) -> None:
        self.apex = f"z{number}.test."
        self.records: dict[str, dict[str, list[str]]] = {"@": {}}
        super().__init__(seed)
        self._fill()

    def text(self) -> str:
        """Return the zone file, without the apex SOA and NS records."""
        lines = []
        for owner, types in self.records.items():
            for rrtype, rdatas in types.items():
                ttl = 60 * (1 + (len(owner) + len(rrtype)) % 5)
                lines += [f"{owner} {ttl} {rrtype} {rdata}" for rdata in dict.fromkeys(rdatas)]
        return "\n".join(lines) + "\n"

    def _fill(self) -> None:
        for _ in range(self.randrange(2, 14)):
            owner = self._spelled(self._owner())
            kind = self.random()
            if kind < 0.15:
                self._put_alone(owner, "CNAME", self._target())
            elif kind < 0.25:
                self._put_dname(owner)
            elif kind < 0.38:
                self._put_cut(owner)
            else:
                self._put_data(owner)

    def _owner(self) -> str:
        if self.random() < 0.08:
            return "@"
        labels = [self.choice(_LABELS) for _ in range(self.choice((1, 1, 1, 2, 2, 3)))]
        known = [owner for owner in self.records if owner != "@"]
        if known and self.random() < 0.4:
            return ".".join([labels[0], self.choice(known)])
        return ".".join(labels)

    def _target(self) -> str:
        """Return a target name: usually in the zone, where it may not exist, and sometimes outside."""
        if self.random() < 0.15:
            return self.choice(("www.elsewhere.", "NS.Other.example.", "."))
        known = list(self.records)
        if self.random() < 0.7:
            target = self.choice(known)
            if self.random() < 0.2 and target != "@":
                target = f"q.{target}"
            return target.replace("*", "w")
        return self.choice(("a", "b.a", "nope", "mail", "ns", "a.b.c", "*.a"))

    def _above(self, owner: str) -> Iterator[str]:
        """Yield the existing owners from `owner` up to the apex, in their stored case."""
        folded = {known.lower(): known for known in self.records}
        labels = _split(owner)
        for start in range(len(labels)):
            name = ".".join(labels[start:]).lower()
            if name in folded:
                yield folded[name]

    def _may_hold(self, owner: str) -> bool:
        """Return True if `owner` may have data: it is not occluded, and is neither a CNAME nor a
        delegation."""
        for name in self._above(owner):
            types = self.records[name]
            if "CNAME" in types and name.lower() == owner.lower():
                return False
            if ("DNAME" in types or "NS" in types) and (name.lower() != owner.lower() or "NS" in types):
                return False
        return True

    def _has_below(self, owner: str) -> bool:
        return any(known.lower().endswith("." + owner.lower()) for known in self.records)

    def _spelled(self, owner: str) -> str:
        return next((known for known in self.records if known.lower() == owner.lower()), owner)

    def _put_alone(self, owner: str, rrtype: str, rdata: str) -> None:
        if owner != "@" and owner not in self.records and self._may_hold(owner):
            self.records[owner] = {rrtype: [rdata]}

    def _put_dname(self, owner: str) -> None:
        if owner.startswith("*") or owner == "@" or self._has_below(owner) or not self._may_hold(owner):
            return
        self.records.setdefault(owner, {}).setdefault("DNAME", [self._target()])

    def _put_cut(self, owner: str) -> None:
        if "*" in owner or owner in self.records or self._has_below(owner) or not self._may_hold(owner):
            return
        hosts = ["ns", f"ns.{owner}", f"a.b.{owner}", "ns1", "ns.elsewhere.", owner]
        servers = self.sample(hosts, self.choice((1, 2, 3)))
        self.records[owner] = {"NS": servers}
        if self.random() < 0.3:
            self.records[owner]["DS"] = ["1 8 2 " + "ab" * 32]
        for server in servers:
            if server.endswith(owner) and self.random() < 0.9:
                glue = self.records.setdefault(server, {})
                glue["A"] = [f"192.0.2.{self.randrange(1, 255)}"]
                if self.random() < 0.4:
                    glue["AAAA"] = ["2001:db8::1", "2001:db8::2"]

    def _put_data(self, owner: str) -> None:
        if owner != "@" and not self._may_hold(owner):
            return
        types = self.records.setdefault(owner, {})
        for rrtype in self.sample(_RDATA_TYPES, self.choice((1, 1, 2, 3))):
            for actual, rdata in self._rdata(rrtype):
                types.setdefault(actual, []).append(rdata)

    def _rdata(self, rrtype: str) -> list[tuple[str, str]]:
        n = self.randrange(1, 255)
        if rrtype == "BIG":  # doesn't fit 512 octets
            return [("TXT", f'"{mark}{"x" * self.randrange(60, 250)}"') for mark in "abcdef"]
        if rrtype == "TWO":
            return [("A", f"192.0.2.{n}"), ("A", f"198.51.100.{n}"), ("AAAA", f"2001:db8::{n}")]
        simple = {
            "A": f"192.0.2.{n}",
            "AAAA": f"2001:db8::{n:x}",
            "TXT": f'"text {n}" "and \\"more\\" \\200"',
            "MX": f"{n} {self._target()}",
            "SRV": f"0 {n} 80 {self._target()}",
            "CAA": '0 issue "ca.example"',
            "HTTPS": f"1 {self._target()} alpn=h2 port={n}",
            "SVCB": f"0 {self._target()}",
            "NAPTR": f'{n} 10 "u" "E2U+sip" "!^.*$!sip:x@example!" .',
            "TLSA": "3 1 1 " + "cd" * 32,
            "SSHFP": "4 2 " + "ef" * 32,
            "PTR": self._target(),
            "TYPE65400": f"\\# 3 0102{n:02x}",
            "SPF": '"v=spf1 -all"',
            "URI": '10 1 "https://example.com/x"',
            "RP": f"{self._target()} {self._target()}",
            "HINFO": '"CPU" "OS"',
            "LOC": "52 22 23.000 N 4 53 32.000 E -2.00m 0.00m 10000m 10m",
            "AFSDB": f"1 {self._target()}",
        }
        return [(rrtype, simple[rrtype])]

    def questions(self, count: int) -> Iterator[tuple[str, str]]:
        """Yield (name, type) for existing names and their siblings, parents and children, in mixed case."""
        owners = [owner for owner in self.records if owner != "@"]
        for _ in range(count):
            labels = _split(self.choice(owners)) if owners and self.random() < 0.9 else []
            kind = self.random()
            if labels and kind < 0.2:
                labels[0] = self.choice(("w", "q", "a", "*", "zz"))
            elif kind < 0.4:
                labels = [self.choice(("w", "q", "a", "*", "www")), *labels]
            elif kind < 0.48:
                labels = ["long" * 15, "q" * 63, *labels]
            elif labels and kind < 0.6:
                labels = labels[1:]
            name = ".".join([*labels, self.apex])
            if self.random() < 0.3:
                name = "".join(self.choice((c.upper(), c.lower())) for c in name)
            here = [t for t in self.records.get(".".join(labels) or "@", {}) if self.random() < 0.5]
            yield name, here[0] if here else self.choice(QTYPES)


def _split(owner: str) -> list[str]:
    """Split a relative name into labels, keeping escaped dots inside their label."""
    return owner.replace("\\.", "\0").replace(".", "\1").replace("\0", "\\.").split("\1")
