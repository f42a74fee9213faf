"""Random operations on zones, for `zone_transcript.py`. Few names are used, so that features often meet."""

import random
from typing import Any

import dns.update

Request = tuple[str, str, Any]
"""A method, a path and a body."""

ZONES = ("plain.test", "signed.test")
CHILD = "child.signed.test"
REVERSE = "2.0.192.in-addr.arpa"
NAMES = ("a", "b", "c", "*", "@")
DATA = {
    "A": ("192.0.2.1", "192.0.2.2", "192.0.2.3"),
    "AAAA": ("2001:db8::1", "2001:DB8:0::2"),
    "TXT": ('"one"', '"two"'),
    "HINFO": ('"cpu" "os"',),
    "CNAME": ("ns.plain.test.",),
    "ALIAS": ("ns.plain.test.", "a.signed.test.", "none.ns.plain.test."),
}
TYPE_WEIGHTS = (8, 2, 3, 1, 2, 5)
POWERDNS = "/api/v1/servers/localhost/zones"


def creation(zone: str, **more: Any) -> Request:
    glue = {"name": "ns", "type": "A", "ttl": 60, "data": ["192.0.2.53"], **more}
    settings = {"update_acl": ["127.0.0.0/8"]}
    return "POST", "/v1/zones", {"name": zone, "nameservers": ["ns"], "records": [glue], "settings": settings}


SET_UP = [
    *map(creation, (*ZONES, REVERSE)),
    ("POST", "/v1/zones/signed.test/dnssec", {"policy": {"algorithm": 15}}),  # Ed25519 is deterministic.
    ("PUT", "/v1/views/red", {"networks": ["10.1.0.0/16"]}),
    ("PUT", "/v1/views/blue", {"networks": ["10.2.0.0/16"]}),
]


class Operations:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def next(self) -> list[Request | dns.update.UpdateMessage]:
        """Return the requests of one operation, followed by one that reads its zone."""
        rng = self._rng
        self._zone = rng.choice(ZONES)
        self._name = self._zone + rng.choice(("", "", "", "..red", "..blue"))
        self._path = f"/v1/zones/{self._name}"
        weights = {
            self._change: 40,
            self._patch: 12,
            self._update: 10,
            self._undo: 12,
            self._import: 6,
            self._delete_and_restore: 3,
            self._child: 4,
            self._configure: 3,
            self._bulk: 4,
            self._oversized: 2,
        }
        [operation] = rng.choices(list(weights), list(weights.values()))
        return [*operation(), self._read()]

    def _record(self) -> tuple[str, str, str]:
        [rrtype] = self._rng.choices(list(DATA), TYPE_WEIGHTS)
        return self._rng.choice(NAMES), rrtype, self._rng.choice(DATA[rrtype])

    def _records(self) -> list[tuple[str, str, str]]:
        return [self._record() for _ in range(self._rng.choice((1, 1, 1, 2, 3)))]

    def _with_dry_run(self, path: str, body: Any) -> list[Request]:
        dry_run = [("POST", path.replace("/v1/", "/v1/dry-run/"), body)] if self._rng.random() < 0.3 else []
        return [*dry_run, ("POST", path, body)]

    def _one_change(self, name: str, rrtype: str, data: str) -> dict[str, Any]:
        rrset = {"name": name, "type": rrtype}
        record = rrset | {"data": [data]}
        comments = self._rng.choice(([], [{"content": "first"}], [{"content": "second"}]))
        choices = [
            *[record | {"op": "set"}] * 5,
            record | {"op": "set", "ttl": 90, "comments": comments},
            record | {"op": "set", "expected": {"data": []}},
            record | {"op": "add"},
            record | {"op": "delete"},
            rrset | {"op": "add", "disabled": [data]},
            rrset | {"op": "comment", "comments": comments},
            rrset | {"op": self._rng.choice(("disable", "enable"))},
            rrset | {"op": "delete"},
            {"name": name, "op": "delete"},
        ]
        if self._name != self._zone:
            choices += [rrset | {"op": "reset"}, {"name": name, "op": "reset"}]
        return self._rng.choice(choices)

    def _change(self) -> list[Request]:
        changes = [self._one_change(*record) for record in self._records()]
        return self._with_dry_run(
            f"{self._path}/records", {"changes": changes, "ptr": self._rng.random() < 0.1}
        )

    def _patch(self) -> list[Request]:
        rrsets = []
        for name, rrtype, data in self._records():
            owner = f"{name}.{self._zone}.".removeprefix("@.")
            records = [{"content": data, "disabled": self._rng.random() < 0.15}]
            changetype = self._rng.choice(("REPLACE", "REPLACE", "DELETE"))
            rrsets.append(
                {"name": owner, "type": rrtype, "ttl": 60, "changetype": changetype, "records": records}
            )
            # 714f7384 refuses to replace these implicitly.
            for other in {"ALIAS": ("A", "AAAA"), "CNAME": ("ALIAS",)}.get(rrtype, ()):
                rrsets.append({"name": owner, "type": other, "changetype": "DELETE"})
        return [("PATCH", f"{POWERDNS}/{self._name}", {"rrsets": rrsets})]

    def _update(self) -> list[Request | dns.update.UpdateMessage]:
        update = dns.update.UpdateMessage(self._zone, id=self._rng.randrange(65_536))
        if self._rng.random() < 0.3:
            update.present(self._rng.choice(NAMES))
        for name, rrtype, data in self._records():
            if rrtype == "ALIAS":
                update.delete(name)
            else:
                self._rng.choice((update.add, update.replace))(name, 60, rrtype, data)
        # The address of a view's secondary selects the variant.
        secondaries = ["127.0.0.1"] if self._name != self._zone else []
        return [("PATCH", "/v1/views/red", {"secondaries": secondaries}), update]

    def _undo(self) -> list[Request]:
        earlier = {"number": self._rng.randrange(2, 20), "since": self._rng.random() < 0.5}
        undo = self._with_dry_run(f"{self._path}/undo", self._rng.choice(({}, {}, earlier)))
        return [*undo, creation(self._zone)]  # The undo may have deleted the zone.

    def _zone_file(self, *, has_soa: bool = True) -> str:
        lines = ["@ 60 SOA ns admin 1 3600 600 86400 3", "@ 60 NS ns"] if has_soa else []
        lines.append("ns 60 A 192.0.2.53")
        for name, rrtype, data in self._records():
            lines.append(f"{name} 60 {rrtype} {data}" + self._rng.choice(("", " ; imported")))
        return "\n".join(lines)

    def _import(self) -> list[Request]:
        has_soa = self._name == self._zone or self._rng.random() < 0.5
        return self._with_dry_run(f"{self._path}/import?replace=true", self._zone_file(has_soa=has_soa))

    def _delete_and_restore(self) -> list[Request]:
        return [("DELETE", self._path, None), ("POST", f"{self._path}/undo", {}), creation(self._zone)]

    def _child(self) -> list[Request]:
        path = f"/v1/zones/{CHILD}"
        choices = [
            creation(CHILD),
            creation(CHILD, comments=[{"content": "glue"}]),
            ("POST", f"{path}/import", self._zone_file()),
            ("POST", f"{path}/copy?source={self._name}", None),
            ("POST", f"{path}/undo", {}),
        ]
        return [("DELETE", path, None), self._rng.choice(choices)]

    def _configure(self) -> list[Request]:
        choices = [
            {"default_ttl_s": self._rng.choice((120, 300))},
            {"rotate_addresses": True},
            {"powerdns_metadata": [f"SOA-EDIT-API={self._rng.choice(('DEFAULT', 'EPOCH'))}"]},
        ]
        return [("PATCH", f"/v1/zones/{self._zone}", {"settings": self._rng.choice(choices)})]

    def _bulk(self) -> list[Request]:
        if self._rng.random() < 0.5:
            return self._with_dry_run(f"{self._path}/paste", "{} 60 {} {}".format(*self._record()))
        old, new = self._rng.sample(DATA["A"], 2)
        return self._with_dry_run("/v1/replace-address", {"old": old, "new": new, "ptr": True})

    def _oversized(self) -> list[Request]:
        """Make a change that doesn't fit in one command, and undo it."""
        changes = [{"op": "set", "name": f"big{n}", "type": "TXT", "data": ["big"]} for n in range(120)]
        return [("POST", f"{self._path}/records", {"changes": changes}), ("POST", f"{self._path}/undo", {})]

    def _read(self) -> Request:
        name, rrtype, _ = self._record()
        listings = [
            "",
            "?inactive=true",
            f"?name={name}",
            f"?type={rrtype}&inactive=true",
            "?after=a&limit=2",
        ]
        paths = [f"{self._path}/records{query}" for query in listings]
        paths += [f"{self._path}/{route}" for route in ("export", "check", "history?limit=1")]
        paths += [f"{POWERDNS}/{self._name}", f"{POWERDNS}/{self._name}/export", "/v1/search?q=ns.plain"]
        if self._name != self._zone:
            paths += [f"{self._path}/{route}?differences=true" for route in ("records", "export")]
        return "GET", self._rng.choice(paths), None
