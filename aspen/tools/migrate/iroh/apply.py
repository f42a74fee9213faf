"""Moves the zones and packets of iroh-dns-server into a cluster. Repeating this changes nothing."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from aspen.client import NodeClient
from aspen.tools.migrate.core.description import Progress, absolute_name
from aspen.tools.migrate.core.findings import Consequence, Finding, by_urgency, is_ok
from aspen.tools.migrate.iroh.config import IrohServer
from aspen.tools.migrate.iroh.packets import PacketMover, PacketReport
from aspen.tools.migrate.iroh.settings import translate
from aspen.tools.migrate.iroh.zones import OriginReport, move_origins


class IrohReport(msgspec.Struct):
    """The JSON output of `aspen migrate iroh-dns-server`."""

    dry_run: bool
    config: str
    """The equivalent `aspen.toml`."""
    problems: list[str]
    """The settings that aren't carried over, or have to be checked."""
    unserved_origins: list[str]
    """The old server's origins that the node isn't configured with."""
    zones: list[OriginReport]
    packets: PacketReport
    ok: bool
    findings: list[Finding]
    """All findings, with the most urgent first."""


async def migrate_iroh(
    client: NodeClient,
    server: IrohServer,
    payloads_untrusted: Mapping[bytes, bytes],
    *,
    dry_run: bool,
    progress: Progress,
) -> IrohReport:
    """Raises `ClientError` if the cluster is unavailable. Other errors are in the report."""
    dns = server.config.dns
    node_dns = (await client.status()).get("dns")
    served = set(map(absolute_name, node_dns["origins"])) if node_dns else set()
    unserved = [origin for origin in dns.origins if origin not in served]

    zone_reports = await move_origins(client, dns, dry_run=dry_run)
    eviction_s = server.config.zone_store.eviction_s
    mover = PacketMover(client, payloads_untrusted, eviction_s=eviction_s, dry_run=dry_run, progress=progress)
    packets = await mover.run()
    translation = translate(server)
    findings = [Finding(Consequence.UNCHECKED, problem) for problem in translation.problems]
    for origin in unserved:
        message = f'the node serves no packets under "{origin}": add it with `aspen config set origins`'
        findings.append(Finding(Consequence.REFUSED, message))
    findings += [finding for report in zone_reports for finding in report.findings]
    findings += await mover.findings()
    return IrohReport(
        dry_run,
        translation.config,
        translation.problems,
        unserved,
        zone_reports,
        packets,
        is_ok(findings),
        by_urgency(findings),
    )
