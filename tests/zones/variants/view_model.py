"""A naive model of views and variants, and the random changes that the isolation test makes to both.

Every name has one RRset. Its TTL is unique, and its data names its view where the type allows that.
"""

import copy
import random
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

ZONES = ("one.example.", "two.example.")
VIEWS = ("red", "green", "blue")
NO_VIEW = ""
NETWORKS = ("127.0.0.0/8", "127.1.0.0/16", "127.1.1.0/24", "127.1.2.0/24", "127.2.0.0/15", "127.2.1.0/24")
CLIENTS = tuple(f"127.{second}.{third}.1" for second in (1, 2, 4) for third in (1, 2))
KEYS = ("first.", "second.")
SECONDARIES = CLIENTS[:2]
TYPES = {"t1": "TXT", "t2": "TXT", "t3": "TXT", "alias": "CNAME", "mail": "MX", "host": "A"}
QUESTIONS = {**TYPES, "alias": "TXT"}
"""The type to query at each name. The alias leads to a TXT record, and the MX record to `host`."""


class Record(NamedTuple):
    name: str
    type: str
    ttl: int
    data: str


class Outcome(NamedTuple):
    rcode: str
    records: frozenset[Record]
    """The records of the answer and additional sections."""


class Change(NamedTuple):
    """An HTTP request."""

    method: str
    path: str
    body: dict[str, Any] | None = None


@dataclass
class State:
    owners: dict[str, str] = field(default_factory=dict)
    """The view of each network, key and secondary that has one."""
    layers: dict[tuple[str, str], dict[str, Record | None]] = field(default_factory=dict)
    """The records of each zone and variant, by label. None hides the zone's record."""
    changes: int = 0

    def query_views(self, address: str, key: str | None) -> list[str]:
        if key in self.owners:
            return [self.owners[key]]
        holding = [text for text in NETWORKS if ip_address(address) in ip_network(text)]
        holding.sort(key=lambda text: -ip_network(text).prefixlen)
        return [self.owners[text] for text in holding if text in self.owners]

    def transfer_views(self, address: str, key: str | None) -> list[str]:
        return [self.owners[each] for each in (key, address) if each in self.owners][:1]

    def shown(self, zone: str, views: list[str]) -> dict[str, Record]:
        variant = next((self.layers[zone, view] for view in views if (zone, view) in self.layers), {})
        combined = self.layers[zone, NO_VIEW] | variant
        return {label: record for label, record in combined.items() if record is not None}

    def answer(self, name: str, views: list[str]) -> Outcome:
        label, zone = name.split(".", 1)
        shown = self.shown(zone, views)
        record = shown.get(label)
        if record is None:
            return Outcome("NXDOMAIN", frozenset())
        if record.type == "CNAME":
            target = self.answer(record.data, views)
            return Outcome(target.rcode, target.records | {record})
        if record.type == "MX" and "host" in shown:
            return Outcome("NOERROR", frozenset({record, shown["host"]}))
        return Outcome("NOERROR", frozenset({record}))

    def transfer(self, zone: str, views: list[str]) -> Outcome:
        return Outcome("NOERROR", frozenset(self.shown(zone, views).values()))

    def changed(self, rng: random.Random) -> tuple[State, Change]:
        """Return the state after one random change, and the request that makes it."""
        state = copy.deepcopy(self)
        if rng.random() < 0.4:
            return state, state.move(rng.choice(NETWORKS + KEYS + SECONDARIES), rng.choice(VIEWS))
        zone = rng.choice(ZONES)
        view = rng.choice((NO_VIEW, *VIEWS))
        return state, state._edit(zone, view, rng)

    def move(self, selector: str, view: str) -> Change:
        """Take a network, key or secondary out of its view. If it has none, put it into `view`."""
        if selector in self.owners:
            view = self.owners.pop(selector)
        else:
            self.owners[selector] = view
        lists = {"networks": NETWORKS, "keys": KEYS, "secondaries": SECONDARIES}
        body = {
            name: [each for each in pool if self.owners.get(each) == view] for name, pool in lists.items()
        }
        return Change("PUT", f"/v1/views/{view}", body)

    def _edit(self, zone: str, view: str, rng: random.Random) -> Change:
        label = rng.choice(list(TYPES))
        layer = self.layers.get((zone, view))
        choice = rng.random()
        if view and layer is not None and choice < 0.1:
            del self.layers[zone, view]
            return Change("DELETE", _path(zone, view))
        if view and layer and label in layer and choice < 0.25:
            del layer[label]
            return _record_change(zone, view, op="reset", name=label)
        if label in self.shown(zone, [view]) and choice < 0.4:
            layer = self.layers.setdefault((zone, view), {})
            if view and label in self.layers[zone, NO_VIEW]:
                layer[label] = None
            else:
                del layer[label]
            return _record_change(zone, view, op="delete", name=label, type=TYPES[label])
        return self.set(zone, view, label, rng)

    def set(self, zone: str, view: str, label: str, rng: random.Random) -> Change:
        self.changes += 1
        number = (NO_VIEW, *VIEWS).index(view)
        data = {
            "TXT": f'"{view or "zone"}"',
            "CNAME": f"t{rng.randint(1, 3)}.{rng.choice(ZONES)}",
            "MX": f"{number} host.{zone}",
            "A": f"192.0.2.{number}",
        }
        rrtype = TYPES[label]
        record = Record(f"{label}.{zone}", rrtype, ttl=1_000 + self.changes, data=data[rrtype])
        self.layers.setdefault((zone, view), {})[label] = record
        return _record_change(
            zone, view, op="set", name=label, type=rrtype, ttl=record.ttl, data=[record.data]
        )


def _path(zone: str, view: str) -> str:
    return f"/v1/zones/{zone}.{view}" if view else f"/v1/zones/{zone}"


def _record_change(zone: str, view: str, **change: Any) -> Change:
    return Change("POST", f"{_path(zone, view)}/records", {"changes": [change]})
