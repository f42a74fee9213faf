"""Translates BIND's zones of the types `forward` and `static-stub` into forwarding rules."""

from __future__ import annotations

from typing import Final

from aspen.base.limits import DNS_UPSTREAM_RESOLVERS
from aspen.errors import InputError
from aspen.tools.migrate.core.access import Addresses
from aspen.tools.migrate.core.bind_acl import AclEvaluator
from aspen.tools.migrate.core.description import ForwardDescription, format_target
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Scope, Statement

FORWARDING_TYPES: Final = ("forward", "static-stub")


def server_addresses(option: Statement, default_port: int) -> list[str]:
    """Return the entries of `forwarders` or `server-addresses`, as `ADDRESS:PORT`."""
    port = option.argument("port") or default_port
    return [format_target(entry.words[0], int(entry.argument("port") or port)) for entry in option.block]


def translate_forward(
    name: str, zone: Statement, port: int, acls: AclEvaluator, clients: Addresses
) -> ForwardDescription:
    """`clients` may use recursion in the zone's view. Raises `InputError` if no rule is equivalent."""
    scope = Scope((zone,))
    options = (zone.find("forwarders"), zone.find("server-addresses"))
    option = next((option for option in options if option is not None and option.block), None)
    if option is None:
        raise InputError("it lists no addresses of servers, and Aspen doesn't resolve names by itself")
    if any(statement.argument("tls") not in (None, "none") for statement in (option, *option.block)):
        raise InputError("its servers are reached over TLS")
    allow_query = zone.find("allow-query")
    if allow_query is not None and clients - acls.evaluate(allow_query.block).certain.unsigned:
        raise InputError("a forwarding rule has no `allow-query`: create a view for its clients")
    servers = tuple(dict.fromkeys(server_addresses(option, port)))
    rule = ForwardDescription(name, servers[:DNS_UPSTREAM_RESOLVERS])
    if omitted := servers[DNS_UPSTREAM_RESOLVERS:]:
        rule.findings.append(
            Finding(Consequence.NOTE, f"it has too many servers, so {', '.join(omitted)} were left out")
        )
    if zone.find("server-names") is not None:
        rule.findings.append(
            Finding(Consequence.NOTE, "`server-names` was left out, because a rule needs addresses")
        )
    if scope.choice("type") == "static-stub":
        rule.findings.append(
            Finding(
                Consequence.DIFFERENT_ANSWERS,
                "Aspen follows no referrals, so each delegated subdomain needs its own rule",
            )
        )
    elif scope.choice("forward") != "only":
        rule.findings.append(
            Finding(Consequence.NOTE, "Aspen asks nobody else if these servers fail, as with `forward only`")
        )
    return rule
