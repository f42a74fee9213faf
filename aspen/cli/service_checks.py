"""`aspen service check` and `aspen service uncheck`: addresses that the voters check, for DNS failover.

The node only manages the service. These commands also take care of the names that point to it: `check --name`
writes an ALIAS, and `uncheck` replaces that with ordinary records, so that the name keeps working.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, Literal, NamedTuple

from aspen.base import limits
from aspen.cli.command import argument, option
from aspen.cli.common import FailoverNodes, KvNodes, Output, print_table, printable, progress, warn
from aspen.cli.dry_run import DryRun
from aspen.cli.durations import duration
from aspen.cli.names import owner_argument, with_view
from aspen.dns.zones.variant_name import split_view
from aspen.errors import AspenError, ClientError, InputError
lazy from aspen.client.services import Services

if TYPE_CHECKING:
    from aspen.client import requests
    from aspen.client.calls import KvCalls, NodeCalls
    from aspen.client.plain import BlockingNodeClient
    from aspen.operations.checks import CheckConfig, CheckedAddress, CheckStatus, CheckWritten, ServiceAlias
    from aspen.operations.registry import ListedInstance

# While it waits for the first results, `aspen service check` updates its progress bar at this interval.
CHECK_PROGRESS_MS: Final = 500
# A message names at most this many addresses.
_CHECK_LISTED_ADDRESSES: Final = 10

Name = Annotated[str, argument("SERVICE", "Name of the service. May contain letters, digits, - and _.")]


class _NewAlias(NamedTuple):
    """An ALIAS that `--name` asks for."""

    zone: str
    name: str
    changes: list[requests.Change]
    """The record changes that write it."""
    needs_addresses: bool
    """True if the ALIAS is new, and the name has no addresses to serve until the leader has filled it in."""
    cname: str
    """The target of the CNAME that the ALIAS replaces, if there is one."""
    dropped: list[str]
    """The addresses that the name has now, but that are not in the service's list."""
    warnings: list[str]
    """Warnings that more clients will see the addresses than the user may expect."""


def check(
    nodes: FailoverNodes,
    service: Name,
    probe: Annotated[
        str,
        option(
            "--check CHECK",
            "tcp (for --port), tcp:PORT, or an http:// or https:// URL that must answer 2xx. The voters "
            "connect to each address. The URL gives the port, the path, the Host header and the name in the "
            "certificate.",
        ),
    ],
    addresses: Annotated[list[str] | None, argument("ADDRESS", "IP addresses to check and serve.")] = None,
    backup: Annotated[
        list[str] | None, option("IP", "Address that takes over when no other passes. Repeatable.")
    ] = None,
    names: Annotated[
        list[str] | None,
        option(
            "--name NAME",
            "Make NAME, or NAME..VIEW, an ALIAS of the service, in place of its A, AAAA or CNAME records. "
            "Repeatable.",
            parser=owner_argument,
        ),
    ] = None,
    every: Annotated[
        float,
        option(
            "DURATION",
            "Interval between checks.",
            parser=duration(
                minimum=limits.CHECK_EVERY_MIN_MS / 1_000, maximum=limits.CHECK_EVERY_MAX_MS / 1_000
            ),
        ),
    ] = limits.CHECK_EVERY_MS / 1_000,
    timeout: Annotated[
        float | None,
        option(
            "DURATION",
            "Time that a check may take. Defaults to two fifths of the interval, and at most 5s.",
            parser=duration(minimum=0.001, maximum=limits.CHECK_TIMEOUT_MAX_MS / 1_000),
        ),
    ] = None,
    failures: Annotated[
        int,
        option("N", "An address fails after N consecutive failures.", min=1, max=limits.CHECK_THRESHOLD_MAX),
    ] = limits.CHECK_THRESHOLD,
    successes: Annotated[
        int,
        option("N", "It passes again after N consecutive successes.", min=1, max=limits.CHECK_THRESHOLD_MAX),
    ] = limits.CHECK_THRESHOLD,
    contains: Annotated[str | None, option("TEXT", "Text that the response body must contain.")] = None,
    insecure: Annotated[bool, option("--insecure", "Accept any TLS certificate.")] = False,
    via: Annotated[
        list[str] | None,
        option("ADDRESS=OTHER", "Check OTHER in place of ADDRESS, such as its private address. Repeatable."),
    ] = None,
    when_all_fail: Annotated[
        Literal["all", "none"],
        option(help="Which primary addresses to serve if nothing passes. The check itself may be wrong."),
    ] = "all",
    dns_ttl: Annotated[
        int, option("DURATION", "TTL of the DNS records.", parser=duration(maximum=86_400, whole=True))
    ] = limits.CHECK_TTL_S,
    port: Annotated[int, option(help="Port in the SRV records. 0 means none.", min=0, max=65_535)] = 0,
    yes: Annotated[bool, option("--yes", "Write the ALIAS for --name even if no address passes.")] = False,
    dry_run: DryRun = False,
) -> None:
    """Have every voter check a list of addresses, and serve those that pass. Needs the admin token.

    The command replaces the service's addresses and options, and waits for the first results. To see the
    state later, use `aspen service list SERVICE`.
    """
    import msgspec

    from aspen.operations.checks import CheckConfig

    config = CheckConfig(
        check=probe,
        addresses=tuple(addresses or ()),
        backups=tuple(backup or ()),
        every_ms=round(every * 1_000),
        timeout_ms=round((timeout or 0) * 1_000),
        failures=failures,
        successes=successes,
        contains=contains or "",
        insecure=insecure,
        via=_parse_via(via or ()),
        when_all_fail=when_all_fail,
        ttl_s=dns_ttl,
        port=port,
    )
    kv_nodes = nodes.with_policy(KvNodes)
    # Validate everything first, so that a mistake in --name leaves the service unchanged too.
    preview = kv_nodes.call(lambda client: Services(client).check(service, config, dry_run=True))
    aliases = [nodes.call(partial(_plan_alias, name, preview)) for name in dict.fromkeys(names or ())]
    for alias in aliases:
        for warning in alias.warnings:
            warn(f"{_name_in_view(alias)}: {warning}")
    registered = kv_nodes.call(partial(_registered_instances, service))
    served_ttl_s = min([config.ttl_s, *(instance.ttl_s for instance in registered if instance.passing)])
    if dry_run:
        planned = [
            {"zone": alias.zone, "name": alias.name, "dropped": alias.dropped, "cname": alias.cname}
            for alias in aliases
        ]
        document = {**msgspec.to_builtins(preview), "aliases": planned}
        nodes.show(document, "\n".join(_preview_lines(preview, aliases, served_ttl_s)))
        return

    written = kv_nodes.call(lambda client: Services(client).check(service, config))
    status = kv_nodes.call(partial(_wait_for_results, nodes, written))
    if not nodes.as_json:
        _warn_about_problems(status)
    if aliases:
        if not yes:
            _confirm_if_nothing_passes(nodes, status, aliases)
        served = [address.address for address in status.addresses if address.in_dns]
        for alias in aliases:
            changes = alias.changes
            if alias.needs_addresses:
                # The leader needs a second to fill in the ALIAS, and resolvers would cache the empty answer.
                changes = changes + _set_addresses(alias.name, served, config.ttl_s)
            nodes.call(partial(_change_zone, alias.zone, changes))
            if alias.cname:
                nodes.note(f"{_name_in_view(alias)} is no longer a CNAME of {alias.cname}")
            if alias.dropped:
                dropped = ", ".join(alias.dropped)
                nodes.note(f"{_name_in_view(alias)} loses {dropped}, which the service doesn't have")
        status = kv_nodes.call(lambda client: Services(client).check_status(service))
    effect = {"changed": written.changed, "added": written.added, "removed": written.removed}
    nodes.show(msgspec.to_builtins(status) | effect, "\n".join(_result_lines(status, written, served_ttl_s)))


def _parse_via(pairs: Sequence[str]) -> dict[str, str]:
    """Parse the values of --via. The node validates the addresses."""
    via: dict[str, str] = {}
    for pair in pairs:
        address, _, other = pair.partition("=")
        if not address or not other:
            raise InputError(f"--via takes ADDRESS=OTHER, such as 192.0.2.1=10.0.0.1, not {pair!r}")
        if via.setdefault(address, other) != other:
            raise InputError(f"--via names {address!r} twice")
    return via


async def _registered_instances(service: str, client: KvCalls) -> list[ListedInstance]:
    """Return the instances that register themselves, as opposed to the addresses that the voters check."""
    status = await read_check_status(client, service, "consistent")
    checked_ids = {address.id for address in status.addresses} if status else set()
    instances = (await Services(client).instances(service)).instances
    return [instance for instance in instances if instance.id not in checked_ids]


async def _plan_alias(name: str, preview: CheckWritten, client: NodeCalls) -> _NewAlias:
    """Prepare the ALIAS for `name`. Raises `AspenError` if its zone would reject it."""
    from aspen.client.zones import DryRunZones

    if not preview.names:
        raise AspenError("the service has no DNS name for an ALIAS, because dns_server.origins is empty")
    name, view = split_view(name)
    owner = name.lower() if name.endswith(".") else f"{name.lower()}."
    zones = DryRunZones(client, {})
    zone = await zones.find_zone(with_view(owner, view))
    config = preview.config
    rrsets = {rrset["type"]: rrset["data"] for rrset in await zones.records(zone, owner)}
    cname = next(iter(rrsets.get("CNAME", ())), "")
    changes: list[requests.Change] = [{"op": "delete", "name": owner, "type": "CNAME"}] if cname else []
    changes.append(
        {"op": "set", "name": owner, "type": "ALIAS", "ttl": config.ttl_s, "data": [preview.names[0]]}
    )
    await zones.change(zone, changes)
    # Unlike the warnings of the change, the check also has the findings about an ALIAS that exists already.
    findings = (await zones.check())["findings"]
    # Other findings may only mean that the service doesn't exist yet.
    warnings = [finding["reason"] for finding in findings if finding["rule"] == "alias-publishes"]
    is_linked = any(target in preview.names for target in rrsets.get("ALIAS", ()))
    current = [*rrsets.get("A", ()), *rrsets.get("AAAA", ())]
    listed = {*config.addresses, *config.backups}
    dropped = [] if is_linked else [address for address in current if address not in listed]
    needs_addresses = not (current or is_linked)
    return _NewAlias(zone, owner, changes, needs_addresses, cname=cname, dropped=dropped, warnings=warnings)


async def _change_zone(zone: str, changes: list[requests.Change], client: BlockingNodeClient) -> None:
    await client.zones.change(zone, changes)


async def _wait_for_results(output: Output, written: CheckWritten, client: KvCalls) -> CheckStatus:
    """Wait until the voters have reported on every address. If that takes too long, return what is known."""
    output.note("waiting for the first results")
    deadline = time.monotonic() + limits.CHECK_WAIT_MS / 1_000
    total = len(written.config.addresses) + len(written.config.backups)
    shown = 0
    with progress("addresses checked:", total) as advance:
        while True:
            status = await Services(client).check_status(written.service, wait_ms=CHECK_PROGRESS_MS)
            reported = sum(map(_has_majority_reported, status.addresses))
            advance(reported - shown, reported)
            shown = reported
            if status.settled or time.monotonic() >= deadline:
                return status


def _has_majority_reported(address: CheckedAddress) -> bool:
    return 2 * sum(vote.verdict != "unknown" for vote in address.votes) > len(address.votes)


def _warn_about_problems(status: CheckStatus) -> None:
    if not status.settled:
        warn(f"some results are still outstanding; see `aspen service list {status.service}` later")
    problems = [address for address in status.addresses if address.state != "passing"]
    for address in problems[:_CHECK_LISTED_ADDRESSES]:
        warn(_describe_problem(address))
    if len(problems) > _CHECK_LISTED_ADDRESSES:
        warn(f"{len(problems)} addresses don't pass; see `aspen service list {status.service}`")
    if drained := [address.address for address in status.addresses if address.drained]:
        command = f"aspen service undrain {status.service} {drained[0]}"
        warn(f"a drain keeps {_list_addresses(drained)} out of DNS; to end it, run `{command}`")
    if explanation := _explain_mode(status):
        warn(explanation)


def _describe_problem(address: CheckedAddress) -> str:
    state = "fails" if address.state == "failing" else "has no result from a majority of the voters"
    reason = f": {printable(address.last_failure)}" if address.last_failure else ""
    return f"{address.address} {state}{reason}"


def _explain_mode(status: CheckStatus) -> str:
    """Explain why the service isn't served by passing primary addresses. Returns "" if it is."""
    if status.mode == "backup":
        return f"{status.service} has failed over to its backup"
    if status.mode != "all_failing":
        return ""
    if any(address.in_dns for address in status.addresses):
        return f"nothing passes, so all primary addresses of {status.service} are served"
    return f"nothing passes, so {status.service} has no addresses"


def _confirm_if_nothing_passes(output: Output, status: CheckStatus, aliases: Sequence[_NewAlias]) -> None:
    """Ask before pointing a name at addresses of which none passes. Raises `AspenError` on a refusal."""
    linked = {_name_in_view(alias) for alias in status.aliases}
    names = ", ".join(name for name in map(_name_in_view, aliases) if name not in linked)
    if not names or any(address.state == "passing" for address in status.addresses):
        return
    explanation = f"No address of {status.service} passes ({_describe_problem(status.addresses[0])})."
    outcome = f"the check is running, but {names} was not changed"
    output.confirm(explanation, f"Point {names} at it anyway?", "--yes", outcome=outcome)


def _preview_lines(preview: CheckWritten, aliases: Sequence[_NewAlias], served_ttl_s: int) -> Iterator[str]:
    config = preview.config
    for address in preview.removed:
        yield f"-{address}"
    for address in preview.added:
        yield f"+{address} (backup)" if address in config.backups else f"+{address}"
    effect = "would be" if preview.changed else "is already"
    yield f"{preview.service} {effect} {_describe_schedule(config, preview.voters)}"
    for alias in aliases:
        loss = f", and lose {', '.join(alias.dropped)}" if alias.dropped else ""
        yield f"{_name_in_view(alias)} would be an ALIAS of {preview.names[0]}, TTL {served_ttl_s}{loss}"
        if alias.cname:
            yield f"{_name_in_view(alias)} would no longer be a CNAME of {alias.cname}"
    yield _describe_failover_time(config, preview.failover_ms)
    yield "dry run, nothing was changed"


def _result_lines(status: CheckStatus, written: CheckWritten, served_ttl_s: int) -> Iterator[str]:
    if written.removed:
        yield f"removed {_list_addresses(written.removed)}"
    yield f"{status.service}: {_count_passing(status)}; {_describe_schedule(status.config, status.voters)}"
    for alias in status.aliases:
        ttl_s = min(alias.ttl, served_ttl_s)
        yield f"{_name_in_view(alias)} is an ALIAS of {alias.target}, TTL {ttl_s}"
    if status.names and not status.aliases:
        yield f"the addresses are served as {status.names[0]}; use --name to serve them under your own name"
    yield _describe_failover_time(status.config, status.failover_ms)


def _count_passing(status: CheckStatus) -> str:
    primaries = [address.state == "passing" for address in status.addresses if not address.backup]
    backups = [address.state == "passing" for address in status.addresses if address.backup]
    counts = []
    if primaries:
        counts.append(f"{sum(primaries)} of {len(primaries)} addresses pass")
    if backups == [True] and any(primaries):
        counts.append("so does the backup")
    elif len(backups) == 1:
        counts.append("the backup passes" if backups[0] else "the backup doesn't pass")
    elif backups:
        counts.append(f"{sum(backups)} of {len(backups)} backups pass")
    return ", and ".join(counts)


def _describe_schedule(config: CheckConfig, voters: Sequence[int]) -> str:
    noun = "voter" if len(voters) == 1 else "voters"
    return f"checked every {config.every_ms / 1_000:g} s by {len(voters)} {noun}"


def _describe_failover_time(config: CheckConfig, failover_ms: int) -> str:
    seconds = math.ceil(failover_ms / 1_000)
    return f"a failed address leaves DNS within {seconds} s, and caches within {seconds + config.ttl_s} s"


def _list_addresses(addresses: Sequence[str]) -> str:
    listed = ", ".join(addresses[:_CHECK_LISTED_ADDRESSES])
    omitted = len(addresses) - _CHECK_LISTED_ADDRESSES
    return f"{listed} and {omitted} more" if omitted > 0 else listed


# --- uncheck ---------------------------------------------------------------------------------------


def uncheck(
    nodes: FailoverNodes,
    service: Name,
    keep_alias: Annotated[
        bool, option("--keep-alias", "Leave ALIAS records as they are. Their names lose the addresses.")
    ] = False,
    dry_run: DryRun = False,
) -> None:
    """Stop checking a service's addresses, and remove them from it. Exits 3 if it has no check.

    Each name that is an ALIAS of the service keeps working: the ALIAS is replaced by A and AAAA records for
    the addresses that are in DNS at that moment. If the service also has instances that register themselves,
    the ALIAS stays and follows those.
    """
    import msgspec

    kv_nodes = nodes.with_policy(KvNodes)
    status = kv_nodes.call(lambda client: Services(client).check_status(service))
    has_registered = bool(kv_nodes.call(partial(_registered_instances, service)))
    served = [address.address for address in status.addresses if address.in_dns]
    kept = [] if keep_alias or has_registered else served
    # Change the names first, so that they have addresses at all times.
    if kept and not dry_run:
        for alias in status.aliases:
            changes = _replace_alias(alias, kept, min(alias.ttl, status.config.ttl_s))
            nodes.call(partial(_change_zone, alias.zone, changes))
    result = kv_nodes.call(lambda client: Services(client).uncheck(service, dry_run=dry_run))

    if dry_run:
        lines = [f"{service} would no longer be checked, and lose {_list_addresses(result.removed)}"]
    else:
        lines = [f"{service} is no longer checked; removed {_list_addresses(result.removed)}"]
    if kept:
        fate = f"keeps {_list_addresses(kept)} as ordinary records, and no longer fails over"
    elif has_registered:
        fate = f"stays an ALIAS of {service}, and follows the instances that register themselves"
    else:
        fate = f"stays an ALIAS of {service}, which has no addresses left"
    lines += [f"{_name_in_view(alias)} {fate}" for alias in status.aliases]
    if status.names and not status.aliases:
        remainder = "only the instances that register themselves" if has_registered else "no addresses left"
        lines.append(f"{status.names[0]} has {remainder}; no ALIAS points to it")
    if dry_run:
        lines.append("dry run, nothing was changed")
    aliases = [{"zone": alias.zone, "name": alias.name, "replaced_by": kept} for alias in status.aliases]
    nodes.show({**msgspec.to_builtins(result), "aliases": aliases}, "\n".join(lines))


def _name_in_view(alias: ServiceAlias | _NewAlias) -> str:
    _, view = split_view(alias.zone)
    return with_view(alias.name, view)


def _replace_alias(alias: ServiceAlias, addresses: Sequence[str], ttl_s: int) -> list[requests.Change]:
    """Return the record changes that replace an ALIAS with A and AAAA records."""
    deletion: requests.Change = {"op": "delete", "name": alias.name, "type": "ALIAS"}
    return [deletion, *_set_addresses(alias.name, addresses, ttl_s)]


def _set_addresses(name: str, addresses: Sequence[str], ttl_s: int) -> list[requests.Change]:
    """Return the record changes that give a name these addresses."""
    by_type = {
        "A": [address for address in addresses if ":" not in address],
        "AAAA": [address for address in addresses if ":" in address],
    }
    changes: list[requests.Change] = []
    for rrtype, data in by_type.items():
        if data:
            served = data[: limits.ALIAS_SERVICE_ADDRESSES]
            changes.append({"op": "set", "name": name, "type": rrtype, "ttl": ttl_s, "data": served})
    return changes


# --- the checked addresses in `aspen service list` -------------------------------------------------


async def read_check_status(client: KvCalls, service: str, consistency: str) -> CheckStatus | None:
    """Return the status of a service's check, or None if it has none or the token may not read it."""
    try:
        return await Services(client).check_status(service, consistency=consistency)
    except ClientError as error:
        if error.status in (403, 404):
            return None
        raise


def print_checked_addresses(output: Output, status: CheckStatus, addresses: Sequence[CheckedAddress]) -> None:
    rows = [
        (
            address.address,
            _describe_presence(address),
            f"{address.passes} of {len(status.voters)}",
            _format_since(address.since_ms),
            address.last_failure,
        )
        for address in addresses
    ]
    print_table(None, ("address", "in DNS", "passes for", "since", "last failure"), rows)
    if explanation := _explain_mode(status):
        output.note(explanation)
    if any(address.state != "pending" and not _has_majority_reported(address) for address in addresses):
        warn("this node has no current verdicts from a majority of the voters, which a failover needs")


def _describe_presence(address: CheckedAddress) -> str:
    if address.drained:
        return "drained"
    if address.backup:
        return "yes (backup)" if address.in_dns else "backup"
    return "yes" if address.in_dns else "no"


def _format_since(at_ms: int) -> str:
    """Format a Unix time as local time, with the date unless it is today."""
    if not at_ms:
        return "pending"
    today = time.strftime("%Y-%m-%d ")
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms // 1_000)).removeprefix(today)
