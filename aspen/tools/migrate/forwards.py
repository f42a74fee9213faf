"""Moves the forwarding rules of a server."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from aspen.base.addresses import split_host_port
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.errors import InputError
from aspen.state.zones.forward_rules import DNS_PORT
from aspen.tools.migrate.core.description import ServerDescription
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.report import ForwardReport
from aspen.tools.migrate.views import recording_failure
from aspen.zones.forwarding.admin import parse_rule, require_room


async def move_forwards(
    client: NodeClient, server: ServerDescription, failed_views: Collection[str], *, dry_run: bool
) -> list[ForwardReport]:
    """Create or update the server's rules. Raises `ClientError` if the cluster is unavailable."""
    if not server.forwards:
        return []
    zones = NodeZones(client)
    existing = {(rule["suffix"], rule["view"]): rule for rule in await zones.forwards()}
    rule_count = len(existing)
    own_addresses = await _dns_addresses(client)
    reports = []
    for rule in server.forwards:
        report = ForwardReport(rule.suffix, rule.view, rule.servers, "created")
        report.add(*rule.findings)
        reports.append(report)
        old = existing.get((rule.suffix, rule.view))
        with recording_failure(report):
            if rule.view in failed_views:  # Other clients than BIND's would get the rule.
                raise InputError(f"the view {rule.view} was not moved")
            if old is not None and _endpoints(old["servers"]) == _endpoints(rule.servers):
                report.result = "unchanged"
                report.add(*_warnings(old["warnings"]))
                continue
            if old is not None:
                report.result = "updated"
                report.add(Finding(Consequence.NOTE, f"its servers were {', '.join(old['servers'])}"))
            if dry_run:
                parse_rule(rule.suffix, rule.servers, rule.view, lambda address: address in own_addresses)
                if old is None:
                    require_room(rule_count)
                    rule_count += 1
            else:
                stored = await zones.set_forward(rule.suffix, rule.servers, view=rule.view)
                report.add(*_warnings(stored["warnings"]))
    return reports


async def _dns_addresses(client: NodeClient) -> set[tuple[str, int]]:
    """Return the addresses at which the node is known to answer DNS queries."""
    status = await client.status()
    dns = status.get("dns")
    if dns is None:
        return set()
    own = (member for member in status["members"] if member["node_id"] == status["node_id"])
    endpoints = _endpoints(address for member in own for address in member["addresses"])
    own_hosts = {"127.0.0.1", *(host for host, _ in filter(None, endpoints))}
    bound = {(dns["host"], dns["port"]), *filter(None, _endpoints(dns.get("addresses", ())))}
    addresses: set[tuple[str, int]] = set()
    for bound_host, port in bound:
        is_wildcard = bound_host in ("0.0.0.0", "::")  # noqa: S104  They are recognized, not bound.
        addresses.update((host, port) for host in (own_hosts if is_wildcard else [bound_host]))
    return addresses


def _warnings(texts: Iterable[str]) -> list[Finding]:
    return [Finding(Consequence.UNCHECKED, text) for text in texts]


def _endpoints(servers: Iterable[str]) -> list[tuple[str, int] | None]:
    return [split_host_port(server, DNS_PORT) for server in servers]
