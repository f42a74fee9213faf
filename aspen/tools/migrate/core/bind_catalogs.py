"""Says how to take over the members of the catalog zones that BIND consumes."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from aspen.tools.migrate.core.access import Access
from aspen.tools.migrate.core.access_lists import to_query_acl
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Statement


def catalog_findings(option: Statement, clients: Access, *, has_views: bool) -> Iterator[Finding]:
    """`option` is `catalog-zones`, and `clients` may query a zone without its own `allow-query`."""
    query_acl = to_query_acl(clients, findings=[])
    admitted = Access.parse_query_acl(query_acl)
    flags = [word for network in query_acl for word in ("--query-acl", network)]
    for catalog in option.find_all("zone"):
        command = shlex.join(("aspen", "zone", "consume", catalog.value, *flags))
        sentences = [f"catalog-zones: the members of {catalog.value} were not moved: run `{command}`"]
        if query_acl:
            sentences.append("Without --query-acl, they would become public")
        if refused := clients - admitted:
            sentences.append(f"Unlike BIND, they will refuse queries {refused.summary()}")
        if gained := admitted - clients:
            sentences.append(f"Unlike BIND, they will answer queries {gained.summary()}")
        if has_views:
            sentences.append("If the catalog has an allow-query, that admits clients of the other views too")
        sentences.append("Their allow-transfer and NOTIFY targets are not carried over")
        yield Finding(Consequence.NOT_MOVED, ". ".join(sentences))
