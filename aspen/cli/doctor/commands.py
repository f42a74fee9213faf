"""`aspen doctor`: look for problems, from the configuration to the connections with other nodes."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aspen.cli.cluster.health import transport_of
from aspen.cli.common import DEFAULT_ADDR, Nodes, print_table
from aspen.cli.config import ConfigFile, checked, load
from aspen.cli.failures import Exit
from aspen.cli.findings import MARKS, DoctorFinding, counted, is_open, ok, problem, skipped, warning
from aspen.errors import AspenError, ClientError, ClientUnavailable, ConfigError, IdentityError
from aspen.limits import CONFIG_TEXT_CHARS
from aspen.operations.member_names import with_names

if TYPE_CHECKING:
    from aspen.config import ClusterBootstrapConfig
    from aspen.config.sources import LoadedConfig

_NODES_OWN: Final = frozenset({"data_dir", "node_id"})
"""Settings that identify a node."""


def doctor(file: ConfigFile, nodes: Nodes) -> None:
    """Find out why a node doesn't work.

    Checks the configuration, data directory, disk, identity, ports, multicast, clock, DNS, pkarr and relays;
    of a running node also its health, its connections, and the peers that it refused. Without FILE the
    configuration comes from the environment. Without --addr the node is expected at the configured http_addr.
    Exits 1 if there is a problem.
    """
    import asyncio

    findings = asyncio.run(_examine(file.path, nodes.given, nodes.token))
    problems = sum(finding.level == "problem" for finding in findings)
    told = [
        {
            "topic": finding.topic,
            "level": finding.level,
            "message": finding.says,
            "hint": finding.do or None,
            # The old names of `message` and `hint`.
            "says": finding.says,
            "do": finding.do or None,
        }
        for finding in findings
    ]
    nodes.show({"problems": problems, "findings": told}, lambda: _print(findings))
    if problems:
        raise SystemExit(Exit.FAILED)


def _print(findings: list[DoctorFinding]) -> None:
    rows = [(MARKS[finding.level], finding.topic, finding.says) for finding in findings]
    print_table(None, ("", "", "found"), rows)
    for finding in findings:
        if finding.do:
            print(f"{MARKS[finding.level]} {finding.topic}: {finding.says}\n  → {finding.do}")
    counts = Counter(finding.level for finding in findings)
    print(counted(counts["problem"], counts["warning"]))


async def _examine(file: Path | None, addrs: list[str], token: str | None) -> list[DoctorFinding]:
    from aspen.cli.doctor.external import outside_findings
    from aspen.cli.doctor.machine import machine_findings
    from aspen.config import format_address

    loaded, findings = _configuration(file)
    where = addrs or [DEFAULT_ADDR]
    if loaded is not None and not addrs:
        settings = loaded.config
        host, port = settings.admin_listen or settings.http_listen
        host = "127.0.0.1" if host in ("0.0.0.0", "::") else host  # noqa: S104  compared, not bound
        where = [f"http://{format_address((host, port))}"]
        token = token or settings.admin_token
    told, of_node = await _node(where, token, asked_for=bool(addrs))
    if loaded is not None:
        running = told is not None
        if addrs and not _names_a_node(file, loaded):
            return [*findings, *of_node]  # a node elsewhere, maybe
        if told is not None and not addrs and (stranger := is_stranger(told, loaded.config)):
            if not _names_a_node(file, loaded):
                own = f"node {told.get('node_id')} runs here with its own configuration"
                return [skipped("this machine", f"{own}; `aspen doctor FILE` checks it"), *findings, *of_node]
            running, of_node = False, [stranger]
        findings += machine_findings(loaded.config, running=running)
        findings += await outside_findings(loaded.config)
    return findings + of_node


def _configuration(file: Path | None) -> tuple[LoadedConfig | None, list[DoctorFinding]]:
    """The configuration, unless it can't be read, and the findings about it."""
    topic, loaded = "configuration", None
    try:
        loaded, overruled, unit = load(file)
        _missing, warnings, _security = checked(loaded, [])
    except ConfigError as error:
        correct = "correct it; `aspen config show --origin` shows where each value comes from"
        return loaded, [problem(topic, part, correct) for part in error.problems]
    except AspenError as error:  # of the unit's environment files
        return None, [skipped(topic, str(error))]
    said = [warning(topic, text, "see docs/reference/configuration.md") for text in (*warnings, *overruled)]
    read = str(file or "from the environment") if unit is None else f"{file}, as {unit.name} reads it"
    return loaded, said or [ok(topic, read)]


def _names_a_node(file: Path | None, loaded: LoadedConfig) -> bool:
    """Whether the configuration belongs to one node, and isn't only the defaults."""
    from aspen.config.sources import CONFIG_VARIABLE

    return file is not None or CONFIG_VARIABLE in os.environ or bool(_NODES_OWN & loaded.sources.keys())


def is_stranger(status: dict[str, Any], config: ClusterBootstrapConfig) -> DoctorFinding | None:
    """A problem, if another node than that of this configuration answers."""
    from aspen.identity import Identity

    try:
        own = Identity.load(config.data_path / "identity.key").z32
    except IdentityError:
        own = ""
    if not status or status.get("endpoint_id") == own or config.iroh.secret_key is not None:
        return None
    who = f"node {status.get('node_id')} (endpoint id {status.get('endpoint_id')})"
    says = f"{who} answers at this configuration's http_addr, and has another data directory"
    do = "use another http_addr for this node, or name the configuration file of the other one"
    return problem("node", says, do)


async def _node(
    addrs: list[str], token: str | None, *, asked_for: bool
) -> tuple[dict[str, Any] | None, list[DoctorFinding]]:
    """The status of the node that answers (empty if it is closed to us), and the findings about it."""
    from aspen.client import NodeClient

    findings: list[DoctorFinding] = []
    for addr in addrs:
        async with NodeClient(addr, token=token) as client:
            try:
                health = await client.health()
            except ClientUnavailable as error:
                if asked_for:
                    findings.append(problem("node", str(error), "start it, or correct --addr"))
                else:
                    findings.append(skipped("node", f"no node runs here: {error}"))
                continue
            except ClientError as error:
                return None, [problem("node", f"{addr} is not an Aspen node: {error}", "correct --addr")]
            status, of_node = await _of_node(client, health)
            return status, [*findings, *of_node]
    return None, findings


async def _of_node(client: Any, health: dict[str, Any]) -> tuple[dict[str, Any], list[DoctorFinding]]:
    try:
        status, peers = await client.status(), await client.peers()
    except ClientError as error:
        do = "set the node's admin token (--token or ASPEN_ADMIN_TOKEN), or name its admin_addr with --addr"
        if error.code == "no_operator":
            do = "run this with sudo"
        said = warning("node", f"its status can't be read: {error}", do)
        return {}, [*health_findings(health), said]
    names = {member["node_id"]: member.get("name", "") for member in status.get("members", ())}
    findings = [replace(f, says=with_names(f.says, names)) for f in node_findings(status, peers, health)]
    if status.get("dns"):
        findings.append(await _dns(client.base.host or "127.0.0.1", status["dns"]))
    return status, findings + await _zones(client)


async def _zones(client: Any) -> list[DoctorFinding]:
    """A warning if zones accept unsigned updates from everywhere."""
    from aspen.client.zones import NodeZones
    from aspen.config.values import shortened

    try:
        zones = [zone async for page in NodeZones(client).pages("stale") for zone in page if is_open(zone)]
    except ClientError as error:
        return [skipped("zones", f"their ACLs can't be read: {error}")]
    if not zones:
        return []
    names = shortened(", ".join(zone["name"] for zone in zones), CONFIG_TEXT_CHARS)
    do = "require a key: `aspen zone configure ZONE --update-acl 'NETWORK#KEY'`"
    return [warning("zones", f"unsigned updates are accepted from everywhere in {names}", do)]


async def _dns(host: str, dns: dict[str, Any]) -> DoctorFinding:
    """Whether the node answers a DNS query for the SOA record of its first origin. `host` has its HTTP."""
    from ipaddress import ip_address

    from aspen.cli.doctor.external import dns_error
    from aspen.dns.client import PlainDns
    from aspen.dns.wire.message import SOA

    bound = ip_address(dns.get("host") or "::")
    host = host if bound.is_unspecified or bound.is_loopback else str(bound)
    port, origin = int(dns["port"]), (dns.get("origins") or ["."])[0]
    if (error := await dns_error(PlainDns([(host, port)]), origin, SOA)) is not None:
        do = "make sure that firewalls let UDP and TCP to dns_port pass, and see the check `workers`"
        return problem("DNS", f"no answer for {origin} at {host} port {port}: {error}", do)
    return ok("DNS", f"{host} port {port} answers for {origin}")


# A check of /health that isn't healthy → what to do.
_HEALTH: Final = {
    "writer": "read the end of the node's log, and check its disk",
    "workers": "read the node's log; then use fewer dns_server.workers, or more memory",
    "membership": "add it with `aspen cluster add-learner`, or found a cluster with `aspen cluster init`; "
    "if it was removed, delete its data directory and add it as a new member",
    "leader": "make sure that more than half of the voters run and reach each other (`aspen peers` on each)",
    "members": "start it again; or remove it from the cluster and add another member",
    "replica": "wait; if it stays behind, check the connection to the leader (`aspen peers`)",
    "disk": "free some space: a node without space accepts no writes; `aspen node compact` shrinks its store",
    "map": "store less data, or move the data directory to a file system that allows larger files",
    "files": "raise the limit (systemd: LimitNOFILE=), or find out which clients hold so many connections",
    "certificate": "read in the node's log why it was not renewed; docs/how-to/encrypted-dns.md",
    "clock": "let NTP set the clock (timedatectl set-ntp true)",
}
_OF_MEMBERS: Final = frozenset({"membership", "members", "leader", "replica"})
"""Checks that only a member can pass."""
_Advice = Mapping[str, tuple[str, str]]
"""Reason why a node refused peers or announcements → what it means, what to do."""
_REFUSALS: Final[_Advice] = {
    "wrong_cookie": (
        "a peer has another cluster secret than this node",
        "set the same secret on all nodes (`aspen config show --origin` shows where it comes from)",
    ),
    "wrong_key": (
        "a node with another identity key answers at a peer's address",
        "correct `peers` or the address; if you changed a key, see docs/how-to/rotate-secrets.md",
    ),
    "node_id_claimed": (
        "a node uses the node id of another node",
        "give every node its own node_id, and never copy a data directory to a second node",
    ),
    "duplicate": (
        "two processes use one identity key",
        "stop the clone (`duplicate_identity` in the log has its address), and join it as a new node",
    ),
    "foreign_cluster": (
        "a node of another cluster has the same cluster secret",
        "use a different secret for each cluster",
    ),
    "removed": (
        "a node that was removed still connects",
        "stop it, or delete its data directory and add it as a new member",
    ),
    "version": (
        "a peer uses another version of the protocol",
        "if this continues, run the same version of Aspen on all nodes",
    ),
    "not_admitted": (
        "a node that is not a member yet wants to connect",
        "add it with `aspen cluster add-learner`",
    ),
    "too_many": (
        "there were more connections than this node accepts",
        "find out in its log which nodes connect",
    ),
}
_GRAVE: Final = ("wrong_cookie", "node_id_claimed")
"""Not `wrong_key`: it also happens briefly when a node has changed its key."""
_GOSSIP: Final[_Advice] = {
    "stale": ("announcements arrived too late: a clock is behind", "let NTP set the clocks"),
    "future": ("announcements had a time in the future: a clock is ahead", "let NTP set the clocks"),
    "topic": ("announcements of another cluster arrived", "use a different secret for each cluster"),
    "node_id": ("two keys announced the same node id", "give every node its own node_id"),
    "signature": (
        "announcements arrived that their author had not signed",
        "find out which peer forwards them",
    ),
}


def node_findings(
    status: Mapping[str, Any], peers: Mapping[str, Any], health: Mapping[str, Any]
) -> Iterator[DoctorFinding]:
    """The arguments are the answers of `/v1/cluster/status`, `/v1/peers` and `/health`."""
    yield ok("node", f"node {status['node_id']} answers, version {status.get('version')}")
    if status.get("role") == "removed":
        # Its failing connections and checks follow from this.
        yield problem(
            "membership",
            f"node {status['node_id']} was removed from its cluster: the members refuse it, and its data is "
            "no longer updated",
            "to use this machine again, stop it, delete its data directory (identity.key too) and join: "
            "`aspen cluster ticket --signed` on a member, `aspen cluster join` here",
        )
        others = [check for check in health.get("checks", ()) if check["name"] not in _OF_MEMBERS]
        yield from health_findings({"checks": others})
        return
    yield from health_findings(health)
    yield from peer_findings(status, peers)
    yield from refusal_findings("refused", status.get("refusals", {}), _REFUSALS)
    yield from refusal_findings("gossip", peers.get("refused", {}), _GOSSIP)


def health_findings(health: Mapping[str, Any]) -> Iterator[DoctorFinding]:
    for check in health.get("checks", ()):
        name, state = check["name"], check["status"]
        if state == "healthy":
            yield ok(name, "is healthy")
        else:
            judge = problem if state == "unhealthy" else warning
            yield judge(name, check["reason"], _HEALTH.get(name, "read the node's log"))


def peer_findings(status: Mapping[str, Any], peers: Mapping[str, Any]) -> Iterator[DoctorFinding]:
    """The node must reach every other member."""
    known = {peer["endpoint_id"]: peer for peer in peers.get("peers", ())}
    others = [m for m in status.get("members", ()) if m["endpoint_id"] != status.get("endpoint_id")]
    for member in others:
        peer = known.get(member["endpoint_id"])
        name = f"node {member['node_id']}"
        if peer is not None and peer["path"] != "none":
            rtts = [connection["rtt_ms"] for connection in peer["connections"]]
            took = f", {min(rtts):.1f} ms" if rtts else ""
            yield ok("peers", f"{name} is reached: {peer['path']}, {transport_of(peer)}{took}")
            continue
        addresses = [known["address"] for known in peer["addresses"]] if peer else member["addresses"]
        if addresses:
            do = "make sure that it runs, and that firewalls let UDP to its quic_port pass in both directions"
            yield problem("peers", f"{name} can't be reached at {', '.join(addresses)}", do)
        else:
            yield problem("peers", f"{name}: no address is known", "add one to `peers`, or use a ticket")
    if others and not peers.get("neighbours"):
        do = "check iroh.enable_gossip, and `peers` above"
        yield warning("gossip", "this node gossips with nobody", do)
    elif others:
        yield ok("gossip", f"{peers['neighbours']} neighbours")


def refusal_findings(topic: str, counts: Mapping[str, int], advice: _Advice) -> Iterator[DoctorFinding]:
    for code, count in sorted(counts.items()):
        if count and code in advice:
            meaning, do = advice[code]
            judge = problem if code in _GRAVE else warning
            yield judge(topic, f"{meaning} ({code}, {count} times since the start)", do)
