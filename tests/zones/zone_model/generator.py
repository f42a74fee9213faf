"""Random changes and zone files. They use few names, so that the features meet often."""

import random
from itertools import count

from tests.zones.zone_model.model import ADDRESSES, WHOLE_NAME, Change, Content, rrset

TARGETS = ("lb", "spare")
"""The names that ALIAS and CNAME records point to. They have neither, so there are no loops."""
NAMES = ("@", "www", "a.www", "*.www", *TARGETS)
TYPES = (*ADDRESSES, "TXT", "CNAME", "ALIAS")
_TTLS = (30, 300)
_DATA = {
    "A": ("192.0.2.1", "192.0.2.2", "192.0.2.3"),
    "AAAA": ("2001:db8::1", "2001:db8::2"),
    "TXT": ('"one"', '"two"'),
}


def name_server(zone: str) -> Content:
    return Content({("@", "NS"): rrset(300, f"ns1.{zone}."), ("ns1", "A"): rrset(300, "192.0.2.53")})


class Generator:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._comments = (f"note {number}." for number in count())

    def _write(self, zone: str, name: str, rrtype: str | None = None) -> Change:
        rng = self._rng
        rrtype = rrtype or rng.choice(list(_DATA) if name in TARGETS else (*TYPES, "ALIAS"))
        if rrtype in _DATA:
            data = tuple(rng.sample(_DATA[rrtype], rng.randint(1, 2)))
        else:
            data = (f"{rng.choice(TARGETS)}.{zone}.",)
        comment = next(self._comments) if rng.random() < 0.25 else None
        return Change("set", name, rrtype, data, rng.choice(_TTLS), comment)

    def change(self, zone: str, shown: Content) -> Change:
        rng = self._rng
        name = rng.choice(NAMES)
        existing = sorted(shown.types(name).intersection(TYPES))
        write = self._write(zone, name, rng.choice(existing) if existing and rng.random() < 0.4 else None)
        choices = [
            *[write] * 4,
            Change("delete", name),
            Change("delete", name, write.type),
            Change("comment", name, write.type, comment=rng.choice(("", next(self._comments)))),
        ]
        if write.type in _DATA:
            choices += [write._replace(op="add"), Change("delete", name, write.type, write.data)]
        return rng.choice(choices)

    def large_batch(self) -> list[Change]:
        """Return changes of more than 100 records. Few remain, which keeps the later steps quick."""
        name = self._rng.choice(TARGETS)
        addresses = tuple(f"198.51.100.{host}" for host in range(120))
        return [Change("set", name, "A", addresses, 300), Change("delete", name, "A", addresses[2:])]

    def file(self, zone: str, *, may_be_invalid: bool = True) -> Content:
        """Return the records of a file, without the SOA and the name server."""
        content = Content()
        for name in TARGETS:
            if self._rng.random() < 0.7:
                content.edit(self._write(zone, name, self._rng.choice(ADDRESSES)))
        for name in self._rng.choices(NAMES, k=self._rng.randint(1, 5)):
            change = self._write(zone, name)
            types = {change.type, *content.types(name), *(["NS"] if name == "@" else [])}
            if "ALIAS" in types and not types.isdisjoint(ADDRESSES):
                continue  # Exports have both, but the PowerDNS API doesn't accept that.
            if "CNAME" in types and len(types) > 1 and not (may_be_invalid and self._rng.random() < 0.3):
                continue
            content.records[name, change.type] = rrset(change.ttl, *change.data)
            content.edit_comments([change])
        return content

    def differences(self, zone: str) -> Content:
        content = self.file(zone, may_be_invalid=False)
        name = self._rng.choice(NAMES[1:])
        if "CNAME" not in content.types(name):
            content.hide(name, self._rng.choice((WHOLE_NAME, *_DATA)))
        return content
