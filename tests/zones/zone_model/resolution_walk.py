"""A random walk over nested views, forwarding rules, variants, and a private child of a signed parent.

Real queries are the reference. The model knows only who sees each ALIAS, and where each address was put.
No address is used twice, so an answer shows where it has come from.
"""

import base64
import random
from ipaddress import ip_address
from itertools import count
from typing import NamedTuple

import dns.message
import dns.rcode

from tests.support.dns.split_site import (
    DEV,
    GUEST,
    INTERNAL,
    NETWORKS,
    OUTSIDER,
    SplitSite,
    address_in,
    publish,
)
from tests.zones.zone_model.access import admits

PARENT = "example.com."
CHILD = "corp.example.com."
OFFICE = "office.lan."
_ZONES = (PARENT, CHILD, OFFICE)
_CLIENTS = (DEV, INTERNAL, GUEST, OUTSIDER)
_SERVICE = "web.service.aspen.test."
_HOSTS = (*(f"www.{zone}" for zone in _ZONES), f"dc.ad.{PARENT}", "cdn.example.net.")
_REDIRECTS = {"parent.example.net.": f"www.{PARENT}", "office.example.net.": f"www.{OFFICE}"}
"""The CNAME records of the general resolver."""
_TARGETS = (*_HOSTS, *_REDIRECTS, f"link.{PARENT}", f"link.{CHILD}", _SERVICE)
_SUFFIXES = (f"ad.{PARENT}", "cdn.example.net.", "lan.", f"www.{OFFICE}")
_AUDIENCES = (("dev",), ("internal",), ("internal", "dev"), ("internal", "guest"), ("dev", "guest"), ())


class Layer(NamedTuple):
    zone: str
    view: str = ""

    def __str__(self) -> str:
        return f"{self.zone}.{self.view}" if self.view else self.zone


class ResolutionWalk:
    def __init__(self, site: SplitSite, seed: int) -> None:
        self.seen: set[str] = set()
        """The outcomes of aliases, and the kinds of steps, that have occurred."""
        self._site = site
        self._rng = random.Random(seed)
        self._numbers = count(1)
        self._networks = {view: (network,) for view, network in NETWORKS.items()}
        self._views = {PARENT: (), CHILD: ("internal",), OFFICE: ("dev",)}
        self._rules: set[tuple[str, str]] = set()
        self._layers_with_cname: set[Layer] = set()
        self._aliases: dict[str, tuple[Layer, str]] = {}
        """The layer and the target, by name."""
        self._addresses: dict[tuple[str, str], str] = {}
        """Keyed by the place, which is a layer or a kind of step, and by the name."""

    def _new_address(self, place: object, name: str) -> str:
        address = self._addresses[str(place), name] = str(ip_address("10.0.0.0") + next(self._numbers))
        return address

    async def populate(self) -> None:
        site = self._site
        for place, server, redirects in (
            ("resolver", site.resolver, _REDIRECTS),
            ("rule", site.directory, {}),
        ):
            lines = [f"{name} A {self._new_address(place, name)}" for name in _HOSTS]
            publish(server, "\n".join([*lines, *(f"{name} CNAME {to}" for name, to in redirects.items())]))
        await site.send("PUT", "services/web/one", {"addresses": [self._new_address("service", _SERVICE)]})
        for zone, views in self._views.items():
            await site.create(zone, views=views)
            await self._put_address(Layer(zone), "www")
            if zone == PARENT:
                await site.send("POST", f"zones/{zone}/dnssec", {})
        await self._put_address(Layer(PARENT), "*")
        await self._put_address(Layer(PARENT, "internal"), "www")
        for _ in range(12):
            await self._set_alias()
        await self._toggle_rule()

    # --- operations ---------------------------------------------------------------------------

    async def take_steps(self, step_count: int) -> None:
        operations = (
            self._set_address,
            self._set_cname,
            self._set_alias,
            self._toggle_rule,
            self._restrict,
            self._renest,
        )
        for operation in self._rng.choices(operations, weights=(2, 2, 3, 3, 2, 1), k=step_count):
            await operation()
        await self._site.settle()

    def _layer(self) -> Layer:
        zone = self._rng.choice(_ZONES)
        return Layer(zone, self._rng.choice(("", self._rng.choice(self._views[zone] or list(NETWORKS)))))

    async def _set(self, layer: Layer, record: str) -> None:
        print(layer, record)
        await self._site.set(str(layer), record)

    async def _put_address(self, layer: Layer, label: str) -> None:
        await self._set(layer, f"{label} A {self._new_address(layer, f'{label}.{layer.zone}')}")

    async def _set_address(self) -> None:
        await self._put_address(self._layer(), self._rng.choice(("www", "www", "*")))

    async def _set_cname(self) -> None:
        layer = self._layer()
        self._layers_with_cname.add(layer)
        await self._set(layer, f"link CNAME {self._rng.choice(_HOSTS)}")

    async def _set_alias(self) -> None:
        layer = self._layer()
        name = f"alias{self._rng.randrange(4)}{layer.view}.{layer.zone}"
        target = self._rng.choice(_TARGETS)
        self._aliases[name] = (layer, target)
        await self._set(layer, f"{name} ALIAS {target}")

    async def _toggle_rule(self) -> None:
        suffix, view = rule = (self._rng.choice(_SUFFIXES), self._rng.choice(("", "internal", *NETWORKS)))
        self._rules ^= {rule}
        print("rules", sorted(self._rules))
        if rule in self._rules:
            await self._site.forward(suffix, view)
        else:
            await self._site.send("DELETE", f"forwards?suffix={suffix}&view={view}")

    async def _restrict(self) -> None:
        zone = self._rng.choice((CHILD, OFFICE))
        self._views[zone] = views = self._rng.choice(_AUDIENCES)
        print(zone, "views", views)
        await self._site.send("PATCH", f"zones/{zone}?publish=true", {"settings": {"views": views}})

    async def _renest(self) -> None:
        """Take `dev` out of `internal`, or put it back."""
        widest, *exceptions = self._networks["internal"]
        self._networks["internal"] = networks = (widest,) if exceptions else (widest, f"!{NETWORKS['dev']}")
        print("internal", networks)
        await self._site.send("PATCH", "views/internal?publish=true", {"networks": networks})

    # --- aliases ------------------------------------------------------------------------------

    def _views_of(self, client: str) -> list[str]:
        return [view for view, networks in self._networks.items() if admits(networks, client)]

    def _sees(self, client: str, layer: Layer, variants: list[str]) -> bool:
        views = self._views_of(client)
        if self._views[layer.zone] and set(views).isdisjoint(self._views[layer.zone]):
            return False
        served = next((view for view in views if str(Layer(layer.zone, view)) in variants), "")
        return layer.view in ("", served)

    async def _resolve(self, client: str, name: str) -> str:
        """A client that may not use forwarding asks the resolver itself for the names that are refused."""
        response = await self._site.ask(client, name)
        if response.rcode() == dns.rcode.REFUSED:
            if name in _REDIRECTS:
                return await self._resolve(client, _REDIRECTS[name])
            return self._addresses["resolver", name]
        if client == OUTSIDER and response.answer and not address_in(response):
            return await self._resolve(client, str(response.canonical_name()))
        if client == OUTSIDER and any(rrset.rdtype.name == "NS" for rrset in response.authority):
            return self._addresses.get(("resolver", name), "")
        return address_in(response)

    async def check_aliases(self) -> None:
        site = self._site
        variants: list[str] = []
        for zone in _ZONES:
            variants += (await site.send("GET", f"zones/{zone}/check")).get("unchecked_variants", ())
        findings = [finding for layer in (*_ZONES, *variants) for finding in await site.findings(layer)]
        for name, (layer, target) in self._aliases.items():
            clients = [client for client in _CLIENTS if self._sees(client, layer, variants)]
            wanted = {await self._resolve(client, target) for client in clients}
            given = {await site.address(client, name) for client in clients}
            rules = {finding["rule"] for finding in findings if finding["name"] == name}
            case = f"{name} in {layer} gives {given}, and {target} {wanted}, for {clients}: {rules}"
            if given == wanted:
                assert wanted == {""} or "alias-differs" not in rules, case
                self.seen.add("followed")
            elif len(wanted) > 1 or self._is_in_own_variant(layer, target, *wanted):
                assert rules & {"alias-differs", "inherited-alias", "alias-publishes", "alias-private"}, case
                self.seen.add("warned")
            else:  # The only other exceptions are the last resort and the kept addresses.
                assert wanted == {""}, case
                assert rules & {"alias-publishes", "alias-failing"}, case
            if OUTSIDER in clients and not rules & {"alias-publishes", "alias-failing"}:
                assert given == {await self._resolve(OUTSIDER, target)}, case

    def _is_in_own_variant(self, layer: Layer, target: str, address: str) -> bool:
        """An inherited ALIAS keeps the zone's addresses."""
        places = [place for (place, _), each in self._addresses.items() if each == address]
        places += [str(each) for each in self._layers_with_cname if target == f"link.{each.zone}"]
        return not layer.view and any(place.startswith(f"{layer.zone}.") for place in places)

    # --- explanations -------------------------------------------------------------------------

    async def check_explanations(self, question_count: int) -> None:
        for _ in range(question_count):
            client = self._rng.choice(_CLIENTS)
            name = self._rng.choice((*_TARGETS, f"other.{PARENT}", self._rng.choice(list(self._aliases))))
            real = await self._site.ask(client, name)
            explained = await self._site.explain(client, name)
            steps = explained["steps"]
            case = f"{client} gets\n{real}\n{steps}"
            message = dns.message.from_wire(base64.b64decode(explained["message"]))
            assert (message.rcode(), message.answer) == (real.rcode(), real.answer), case
            assert _subjects(steps, "view") == self._views_of(client), case
            cnames = [str(rrset[0]) for rrset in real.answer if rrset.rdtype.name == "CNAME"]
            assert _subjects(steps, "cname") == cnames, case
            if steps[-1]["kind"] == "alias":
                assert steps[-1]["subject"] == self._aliases[name][1], case
            else:
                assert self._addresses.get(_destination(steps), "") == address_in(real), case
            self.seen.update(step["kind"] for step in steps)


def _subjects(steps: list[dict[str, str]], kind: str) -> list[str]:
    return [step["subject"] for step in steps if step["kind"] == kind and step["subject"]]


def _destination(steps: list[dict[str, str]]) -> tuple[str, str]:
    """Return the place and the name at which the steps say that the answer was found."""
    place = ""
    name = steps[0]["name"]
    for step in steps:
        match step["kind"]:
            case "cname" | "wildcard":
                name = step["subject"]
            case "zone":
                place = step["subject"]
            case "variant" if "overrides" in step["text"]:
                place = step["subject"]
            case "resolver" | "rule" | "service" | "delegation" | "unanswered":
                place = step["kind"]
    return place, name
