"""Leaks that the twin test must notice. Each one replaces the code that prevents it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from tests.zones.twins import dns_probes, http_probes
from tests.zones.twins.comparison import Probe


class Leak(NamedTuple):
    patches: Mapping[str, Any]
    """Replacements, by their path within `aspen`."""
    evidence: Mapping[Probe, str]
    """The probes that must notice the leak, and what each of them must report."""


def _always(result: Any) -> Any:
    return lambda *_arguments, **_options: result


LEAKS = {
    "the catalog hands out private zones": Leak(
        {"state.zones.secondary_access.SecondaryAccess._is_in_audience": _always(True)},
        {dns_probes.outgoing_messages: "secret-acl.lan", dns_probes.transfers: "dc1.secret-acl.lan"},
    ),
    "anyone can list the catalog": Leak(
        {
            "dns.answer.lookup.may_query": _always(True),
            "state.zones.catalog_copy.CatalogCopy._shown": lambda _copy, _owner, node: node,
        },
        {dns_probes.catalog_queries: "members with the key ''"},
    ),
    "the admin port takes its proxy for the client": Leak(
        {"nameserver.doh.DohRoutes._expects_proxy": _always(False)},
        {dns_probes.https_queries: "A 10.20.0.1"},
    ),
    "a signed parent publishes private children": Leak(
        {"zones.signing.placement.Placement.answers_throughout": _always(True)},
        {dns_probes.chain_walk: "secret.example.com", dns_probes.transfers: "dc1.closed.example.com"},
    ),
    "a new update key reaches the public zone silently": Leak(
        {"zones.primary.update.check_update": _always(None)},
        {dns_probes.plain_queries: "A 10.20.2.1"},
    ),
    "an unknown client passes ACLs": Leak(
        {
            "http.server.forwarded.ProxyPeer": lambda *address: address,
            "nameserver.doq.ProxyPeer": lambda *address: address,
        },
        {dns_probes.https_queries: "dc1.secret-acl.lan", dns_probes.quic_queries: "dc1.secret-acl.lan"},
    ),
    "health reports give their reasons to anyone": Leak(
        {"cluster.health.endpoints.CheckOutcome.without_details": lambda check: check},
        {http_probes.public_routes: "secret-ad.lan"},
    ),
    "problems are listed for any token": Leak(
        {"cluster.health.routes._may_read_subject": _always(True)},
        {http_probes.token_reads: "secret-ad.lan", http_probes.monitored_problems: "secret-ad.lan"},
    ),
    "copies and PTR records publish silently": Leak(
        {"dns.zones.audience.Audience.includes": _always(True)},
        {dns_probes.transfers: "PTR secret-gateway", dns_probes.tls_queries: "www.variant-copy.test"},
    ),
    "a zone's token reads its variants": Leak(
        {"http.permissions._without_variants": lambda resource: resource},
        {http_probes.token_reads: "secret-lease"},
    ),
    "generated names ignore their origin's zone": Leak(
        {"dns.answer.lookup._is_hidden": _always(False), "dns.answer.lookup.find_governor": _always(None)},
        {
            dns_probes.plain_queries: "aspen.local. 30 A 10.20.0.1",
            dns_probes.tls_queries: "secret-origin.example.com. 30 A 10.20.0.1",
        },
    ),
    "a zone's token sees all queries": Leak(
        {"nameserver.queries.routes._grants": _always(None)},
        {http_probes.query_statistics: "A 10.20.0.1"},
    ),
    "clients are named from private reverse zones": Leak(
        {"nameserver.queries.client_names.ClientNames._may_read": _always(True)},
        {http_probes.query_statistics: "secret-client.lan"},
    ),
    "errors name private zones": Leak(
        {"http.permissions.may_know": _always(True)},
        {http_probes.token_reads: "may not read zone:secret.lan"},
    ),
}
