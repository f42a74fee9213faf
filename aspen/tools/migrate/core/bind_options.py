"""Reports the options of BIND that a migration doesn't carry over.

Every option is either translated, irrelevant to Aspen, or reported. An option that this module doesn't know,
such as one of a later version of BIND, is reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Scope, Statement

_REASONS: Final = {
    "blackhole": "its addresses were removed from each zone's ACLs, but a firewall is a better place for it",
    "response-policy": "Aspen doesn't apply response policy zones",
    "rate-limit": "response rate limiting is a setting of each node",
    "forwarders": "forwarding is a setting of each node (`resolvers` and `forward_for`)",
    "dlz": "zones in a database were not moved: move them with `aspen migrate axfr`",
    "dyndb": "zones in a database were not moved: move them with `aspen migrate axfr`",
}
_CONSEQUENCES: Final = {
    "blackhole": Consequence.NOTE,
    "response-policy": Consequence.NOT_MOVED,
    "rate-limit": Consequence.NOTE,
    "forwarders": Consequence.NOTE,  # They only matter for recursion, which has its own finding.
    "dlz": Consequence.NOT_MOVED,
    "dyndb": Consequence.NOT_MOVED,
}
_CHANGING_ANSWERS: Final = frozenset({"dns64", "nxdomain-redirect", "plugin", "sortlist"})
"""The ignored options whose absence clients are known to notice."""
_TRANSLATED: Final = """
    acl allow-new-zones allow-notify allow-query allow-query-on allow-transfer allow-update
    allow-update-forwarding also-notify auto-dnssec dnssec-policy in-view inline-signing key listen-on
    listen-on-v6 masters match-clients match-destinations match-recursive-only notify notify-to-soa options
    port primaries recursion remote-servers rrset-order server type update-policy view zone catalog-zones
"""
_FILES_AND_PROCESS: Final = """
    bindkeys-file controls directory dump-file file geoip-directory journal key-directory key-store logging
    managed-keys-directory masterfile-format masterfile-style max-journal-size memstatistics-file pid-file
    recursing-file secroots-file session-keyfile statistics-file zone-statistics
"""
_RESOLVER: Final = """
    allow-query-cache allow-query-cache-on allow-recursion allow-recursion-on dnssec-validation
    empty-zones-enable forward managed-keys max-cache-size max-cache-ttl max-ncache-ttl recursive-clients
    disable-algorithms disable-ds-digests trust-anchors trusted-keys
"""
"""The options of BIND's resolver, which is reported as a whole."""
_KNOWN: Final = frozenset((*_REASONS, *f"{_TRANSLATED} {_FILES_AND_PROCESS} {_RESOLVER}".split()))


def server_findings(scope: Scope, loss_of_recursion: Consequence) -> Iterator[Finding]:
    """Describe what isn't carried over from a view, the `options` block and the top level."""
    for keyword, reason in _REASONS.items():
        if scope.find(keyword) is not None:
            yield Finding(_CONSEQUENCES[keyword], f"{keyword}: {reason}")
    if scope.is_true("allow-new-zones"):
        yield Finding(
            Consequence.NOT_MOVED,
            "allow-new-zones: move the zones of `rndc addzone` with `aspen migrate axfr`",
        )
    if scope.is_true("recursion", default=True):
        yield Finding(
            loss_of_recursion,
            "recursion: Aspen doesn't resolve names by itself, but it can forward queries. If other "
            "machines use BIND as their resolver, set `forward_for` and `resolvers` with `aspen config set`",
        )
    yield from ignored_options(scope.blocks)


def ignored_options(blocks: Iterable[Statement]) -> Iterator[Finding]:
    keywords = {statement.words[0] for block in blocks for statement in block.block if statement.words}
    unknown = keywords - _KNOWN
    for consequence, ignored in (
        (Consequence.DIFFERENT_ANSWERS, unknown & _CHANGING_ANSWERS),
        (Consequence.UNCHECKED, unknown - _CHANGING_ANSWERS),
    ):
        if ignored:
            yield Finding(consequence, f"these options were ignored: {', '.join(sorted(ignored))}")
