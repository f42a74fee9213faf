"""Fills a cluster with random objects of every kind, through the routes that an operator would use.

The names and networks come from small pools, so that two clusters overlap and nest in many ways. Each record
has data of its own, which tells where a client has got it from.
"""

import base64
import random
from typing import Any

from aspen.base.networks import ALL_NETWORKS, has_only_negations
from tests.zones.interruptions.site import PRIMARY, PRIMARY_PORT, Request, Site

ZONES = ("shop.example.", "lan.shop.example.", "other.example.", "copy.example.")
HIDDEN_NAME = "db.lan.shop.example."
"""The parent may have a record here too, which only the child zone hides."""
OWN_CATALOG = "own.catalog."
CONSUMED_CATALOG = "their.catalog."
LABELS = ("@", "www", "db", "*.apps")
UNAPPROVED_LABEL = "guest"
VIEWS = ("office", "lab", "guests")
NETWORKS = ("127.4.0.0/16", "127.4.1.0/24", "127.4.1.0/28", "127.5.0.0/16")
KEYS = {name: base64.b64encode(name.encode() * 8).decode() for name in ("one", "two")}


class Builder:
    def __init__(self, site: Site, seed: int) -> None:
        self._site = site
        self._random = random.Random(seed)
        self._keys: list[str] = []
        self._views: list[str] = []
        self._layers: list[str] = []
        self.environment = {f"TSIG_{name.upper()}": secret for name, secret in KEYS.items()}

    async def build(self) -> None:
        await self._add_keys_and_views()
        for zone in self._some(ZONES, 0.8):
            await self._add_zone(zone)
        for layer in self._some(self._layers):
            await self._add_alias(layer)
        if self._chance(0.4):
            await self._send(
                "POST", f"zones/{OWN_CATALOG}/catalog", {"settings": {"transfer_acl": self._acl()}}
            )
        if self._chance(0.3):
            body = {"primaries": [PRIMARY], "query_acl": self._acl()}
            await self._send("POST", f"zones/{CONSUMED_CATALOG}/consumer", body)
        for suffix in self._some(("corp.", "ad.shop.example.")):
            for view in self._some(("", *self._views), 0.4):
                await self._send("POST", "forwards", {"suffix": suffix, "view": view, "servers": [PRIMARY]})
        for service in self._some(("web", "mail")):
            check = {"check": f"tcp:{PRIMARY_PORT}", "addresses": ["127.0.0.1"], "ttl_s": self._ttl()}
            await self._send("PUT", f"checks/{service}", check)
        await self._add_access()
        for layer in self._some(each for each in self._layers if each.startswith(ZONES[0])):
            hidden = {"op": "set", "name": HIDDEN_NAME, "type": "TXT", "data": [self._address()]}
            await self._try(f"{layer}/records", {"changes": [hidden]})
        for layer in self._some(self._layers):
            await self._add_unapproved_alias(layer)

    async def _send(self, method: str, path: str, body: Any) -> Any:
        return (await self._site.require(Request(method, f"/v1/{path}", body))).json

    async def _try(self, path: str, body: Any) -> None:
        """Send a request that may break a zone rule, such as a CNAME beside other records."""
        answer = await self._site.send(Request("POST", f"/v1/zones/{path}", body))
        assert answer.status < 300 or answer.json["error"] in ("rule_broken", "bad_request"), answer.json

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _some(self, items: Any, probability: float = 0.5) -> list[Any]:
        return [item for item in items if self._chance(probability)]

    def _ttl(self) -> int:
        return self._random.choice((60, 300))

    def _address(self) -> str:
        return "10.{}.{}.{}".format(*self._random.randbytes(3))

    def _acl(self) -> list[str]:
        acl = ["!" * self._chance(0.2) + network for network in self._some(NETWORKS, 0.4)]
        return [*acl, *ALL_NETWORKS] if has_only_negations(acl) else acl

    async def _add_keys_and_views(self) -> None:
        self._keys = self._some(KEYS, 0.7)
        for name in self._keys:
            only = self._some(["_acme-challenge.* TXT"])
            await self._send("PUT", f"tsig-keys/{name}", {"secret": KEYS[name], "only": only})
        self._views = self._some(VIEWS, 0.8)
        owners = {entry: self._random.choice((*VIEWS, None)) for entry in (*NETWORKS, *self._keys)}
        for view in self._views:
            networks = [network for network in NETWORKS if owners[network] == view]
            if networks and NETWORKS[2] not in networks and self._chance(0.2):
                networks.append(f"!{NETWORKS[2]}")
            keys = [key for key in self._keys if owners[key] == view]
            await self._send("PUT", f"views/{view}", {"networks": networks, "keys": keys})

    async def _add_zone(self, zone: str) -> None:
        choices = {
            "enabled": self._chance(0.7),
            "default_ttl_s": self._ttl(),
            "views": self._some(self._views),
            "query_acl": self._acl(),
            "transfer_acl": self._acl(),
            "transfer_keys": self._some(self._keys),
            "update_keys": self._some(self._keys),
            "notify": [PRIMARY],
        }
        settings = dict(self._some(choices.items(), 0.4))
        may_be_secondary = zone == ZONES[-1]
        if may_be_secondary and self._chance(0.6):
            await self._send(
                "POST", f"zones/{zone}/primaries", {"primaries": [PRIMARY], "settings": settings}
            )
            return
        glue = {"name": "ns", "type": "A", "ttl": 60, "data": [self._address()]}
        new = {"name": zone, "nameservers": [f"ns.{zone}"], "records": [glue], "settings": settings}
        await self._send("POST", "zones?publish=true", new)  # A signed parent may show a private child.
        for view in ("", *self._some(self._views, 0.4)):
            self._layers.append(f"{zone}.{view}" if view else zone)
            for _ in range(self._random.randint(1, 4 if view else 10)):
                await self._try(f"{self._layers[-1]}/records", self._edit())
        if not may_be_secondary and self._chance(0.5):  # One run can't turn a signed zone into a secondary.
            policy = {"denial": "nsec3", "ksk_lifetime_s": 400 * 86_400, "algorithm": 15}
            await self._try(f"{zone}/dnssec", {"policy": dict(self._some(policy.items(), 0.3))})

    async def _add_alias(self, layer: str) -> None:
        """An ALIAS that can't follow its target keeps earlier addresses, which no export has. Avoid that."""
        zone = self._random.choice([each for each in self._layers if each in ZONES])
        alias = {"name": self._random.choice(LABELS), "type": "ALIAS"}
        before = await self._site.handle.get_json(f"/v1/zones/{layer}/records?name={alias['name']}&type=A")
        if not before["records"]:
            target = f"{self._random.choice(('www', 'ns'))}.{zone}"
            await self._try(f"{layer}/records", {"changes": [alias | {"op": "set", "data": [target]}]})

    async def _add_unapproved_alias(self, layer: str) -> None:
        """Its author can't read other zones, so it is dormant if its target is private."""
        zone = self._random.choice([each for each in self._layers if each in ZONES])
        token = (await self._send("PUT", "tokens/author", {"write": [f"zone:{layer}"]}))["token"]
        alias = {"op": "set", "name": UNAPPROVED_LABEL, "type": "ALIAS", "data": [f"ns.{zone}"]}
        request = Request("POST", f"/v1/zones/{layer}/records", {"changes": [alias]})
        answer = await self._site.send(request, Authorization=f"Bearer {token}")
        assert answer.status < 300 or answer.json["error"] in ("rule_broken", "bad_request"), answer.json
        await self._site.require(Request("DELETE", "/v1/tokens/author", None))

    def _edit(self) -> dict[str, Any]:
        changes: list[dict[str, Any]] = [
            {"type": "A", "data": [self._address()]},
            {
                "type": "A",
                "data": [self._address(), self._address()],
                "comments": [{"content": 'für "x"; y'}],
            },
            {"type": "A", "data": self._some([self._address()]), "disabled": [self._address()]},
            {"type": "TXT", "data": [f"at {self._address()}; really"]},
            {"type": "CNAME", "data": [f"{self._address()}.elsewhere.example."]},
            {"op": "delete", "type": self._random.choice(("A", None)), "ttl": None},
        ]
        usual = {"op": "set", "name": self._random.choice(LABELS), "ttl": self._ttl()}
        return {"changes": [usual | self._random.choice(changes)]}

    async def _add_access(self) -> None:
        def rights() -> dict[str, Any]:
            read = self._some(("cluster", "zone:*", "keys:a b/"))
            return {"read": read, "write": [f"zone:{self._random.choice(ZONES)}"]}

        for subject in self._some(("user:ann", "group:staff")):
            await self._send("PUT", f"grants/{subject}", {"admin": True} if self._chance(0.3) else rights())
        for name in self._some(("deploy", "router")):
            limits = {"only": self._some(["home.* A"]), "expires_in_s": self._random.choice((0, 86_400))}
            created = await self._send("PUT", f"tokens/{name}", rights() | limits)
            self.environment[f"TOKEN_{name.upper()}"] = created["token"]
