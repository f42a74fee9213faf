"""`aspen record`: show and change the records in a zone.

Each command receives a `Nodes` object, which holds the common options and sends the requests. `Nodes` extends
`Output`, so the same object is passed to helpers that only print.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Final, Literal

from aspen.cli import bulk
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Consistency, JsonList, Nodes, Output, WithComments, printable
from aspen.cli.dry_run import DryRunNodes, print_record_lines, record_lines
from aspen.cli.findings import lint_after_change, print_warnings
from aspen.cli.names import (
    NameQualifier,
    ascii_data,
    owner_argument,
    parse_ttl_and_class,
    reverse_name,
    ttl_argument,
    type_argument,
    with_view,
    without_trivial_notes,
    zone_argument,
)
from aspen.cli.ptr import (
    Ptr,
    Publish,
    check_ptr_applies,
    exit_if_ptr_failed,
    find_classless_owner,
    print_ptr_results,
)
from aspen.dns.zones.variant_name import split_view
from aspen.errors import ClientError, ClientNotFound, ConfigError, InputError

if TYPE_CHECKING:
    from aspen.client import requests, responses
    from aspen.client.zones import NodeZones

app = Group("Show and change DNS records.")

Owner = Annotated[
    str,
    argument(
        "NAME",
        "The fully qualified name. With --zone, a name without a trailing dot is relative to the zone. "
        "NAME..VIEW selects the name in a view.",
        parser=owner_argument,
    ),
]
Type = Annotated[str, argument("TYPE", "Record type, such as A, MX, TXT or TYPE65280.")]
OnlyType = Annotated[str | None, argument("TYPE", "Only records of this type.", parser=type_argument)]
Data = Annotated[
    list[str],
    argument(
        "DATA",
        "Record data, one argument per record, such as '10 mail'. TXT data needs no inner quotes. Names in "
        "the data are either fully qualified (mail.example.net) or a single label relative to the zone.",
    ),
]
OnlyData = Annotated[list[str] | None, argument("DATA", "Only records with this data.")]
Zone = Annotated[
    str | None,
    option("--zone ZONE", "The zone. Defaults to the zone that contains NAME.", parser=zone_argument),
]
Ttl = Annotated[
    int | None,
    option(
        "DURATION",
        "TTL, such as 300 or 5m. Defaults to the RRset's TTL, or for a new one to the zone's default.",
        parser=ttl_argument,
    ),
]
Expect = Annotated[
    list[str] | None,
    option(
        "--expect DATA",
        "Change nothing and exit 6, unless NAME and TYPE have exactly these served records. Repeat it for "
        "each record, or pass '' to expect none. With '', an ALIAS and addresses count as the same type.",
    ),
]


_ALLOW_LEADING_DASH: Final = {"ignore_unknown_options": True}
"""Lets record data start with a dash, as in SPF's `-all`."""


@app.command(name="set", context_settings=_ALLOW_LEADING_DASH)
def set_records(
    nodes: DryRunNodes,
    name: Owner,
    rrtype: Type,
    data: Data,
    ttl: Ttl = None,
    add: Annotated[bool, option("--add", "Add to the existing records instead of replacing them.")] = False,
    comments: Annotated[
        list[str] | None, option("--comment TEXT", "Replace the comments on these records. Repeatable.")
    ] = None,
    disabled: Annotated[
        bool, option("--disabled", "Store the records without serving them. Implies --add.")
    ] = False,
    expect: Expect = None,
    ptr: Ptr = False,
    publish: Publish = False,
    zone: Zone = None,
) -> None:
    """Replace the records of NAME and TYPE with DATA. Returns once a quorum has stored them.

    Existing comments and disabled records are kept.
    """
    inline_ttl, rrtype, data = _parse_record_arguments([rrtype, *data], nodes)
    if ptr:
        check_ptr_applies(rrtype)

    async def plan(zones: NodeZones) -> tuple[str, requests.Change]:
        zone_name, owner = await _find_zone_and_owner(nodes, zones, zone, name, rrtype)
        qualifier = _make_qualifier(nodes, zones, zone_name)
        qualified = [qualifier.qualify_data(rrtype, text) for text in data]
        change: requests.Change = {
            "op": "add" if add or disabled else "set",
            "name": owner,
            "type": rrtype,
            "ttl": inline_ttl if ttl is None else ttl,
        }
        change["disabled" if disabled else "data"] = qualified
        if comments:
            change["comments"] = _comment_objects(comments)
        if expect:
            change["expected"] = await _expected_rrset(nodes, zones, zone_name, owner, rrtype, expect)
        return zone_name, change

    zone_name, change = nodes.call(lambda client: plan(client.zones))
    result = _send_change(nodes, zone_name, change, ptr=ptr, publish=publish)
    warnings = []
    if not nodes.as_json:
        warnings = nodes.call(
            lambda client: lint_after_change(client.zones, zone_name, change["name"], rrtype)
        )
    _print_changed(result, nodes)
    if not nodes.as_json:
        _print_alias_lookups(result.get("aliases", ()))
    # `_print_changed` has already printed the warnings in the result.
    printed = {
        warning["reason"] for warning in (*result.get("warnings", ()), *nodes.diff.get("warnings", ()))
    }
    warnings = [warning for warning in warnings if warning["reason"] not in printed]
    print_warnings(warnings)


@app.command(context_settings=_ALLOW_LEADING_DASH)
def delete(
    nodes: DryRunNodes,
    name: Owner,
    rrtype: OnlyType = None,
    data: OnlyData = None,
    expect: Expect = None,
    ptr: Ptr = False,
    zone: Zone = None,
) -> None:
    """Delete the records of NAME, optionally filtered by TYPE and DATA. Exits 3 if no records match.

    Without DATA, their comments and disabled records are deleted too. In a view, this hides the zone's
    records until `aspen record reset`.
    """
    if rrtype is not None:
        _, rrtype, data = _parse_record_arguments([rrtype, *(data or ())], nodes)
    elif expect:
        raise ConfigError("--expect needs a TYPE")
    if ptr:
        check_ptr_applies(rrtype)

    async def plan(zones: NodeZones) -> tuple[str, requests.Change]:
        zone_name, owner = await _find_zone_and_owner(nodes, zones, zone, name, rrtype)
        change: requests.Change = {"op": "delete", "name": owner, "type": rrtype, "data": data or ()}
        if rrtype is not None and data:
            change["data"] = await _qualify_stored_data(nodes, zones, zone_name, owner, rrtype, data)
        if rrtype is not None and expect:
            change["expected"] = await _expected_rrset(nodes, zones, zone_name, owner, rrtype, expect)
        return zone_name, change

    zone_name, change = nodes.call(lambda client: plan(client.zones))
    result = _send_change(nodes, zone_name, change, ptr=ptr)
    if not (result["changed"] or result.get("ptr")):
        # The request itself succeeded, hence the HTTP status 200. The exception selects exit code 3.
        raise ClientNotFound(200, "not_found", "no matching records")
    owner = change["name"]
    _print_changed(
        result, nodes, "" if data else f"{_describe_target(owner, rrtype)} is absent from the view"
    )


@app.command()
def reset(nodes: DryRunNodes, name: Owner, rrtype: OnlyType = None, zone: Zone = None) -> None:
    """Make NAME..VIEW inherit the zone's records again, optionally only those of TYPE.

    This removes what the view overrides, adds or hides at that name.
    """
    if not any(split_view(text)[1] for text in (name, zone or name)):
        raise ConfigError(f"only a name in a view can be reset: write {with_view(name, 'VIEW')}")

    async def plan(zones: NodeZones) -> tuple[str, requests.Change]:
        zone_name, owner = await _find_zone_and_owner(nodes, zones, zone, name, rrtype)
        change: requests.Change = {"op": "reset", "name": owner, "type": rrtype}
        return zone_name, change

    zone_name, change = nodes.call(lambda client: plan(client.zones))
    result = nodes.call(lambda client: client.zones.change(zone_name, [change]))
    owner = change["name"]
    _print_changed(result, nodes, f"{_describe_target(owner, rrtype)} follows the zone again")


@app.command(context_settings=_ALLOW_LEADING_DASH)
def disable(
    nodes: DryRunNodes, name: Owner, rrtype: Type, data: OnlyData = None, ptr: Ptr = False, zone: Zone = None
) -> None:
    """Stop serving the records of NAME and TYPE, but keep them so that they can be enabled again."""
    _switch_records("disable", nodes, name, [rrtype, *(data or ())], zone, ptr=ptr)


@app.command(context_settings=_ALLOW_LEADING_DASH)
def enable(
    nodes: DryRunNodes,
    name: Owner,
    rrtype: Type,
    data: OnlyData = None,
    ptr: Ptr = False,
    publish: Publish = False,
    zone: Zone = None,
) -> None:
    """Serve the disabled records of NAME and TYPE again."""
    _switch_records("enable", nodes, name, [rrtype, *(data or ())], zone, ptr=ptr, publish=publish)


def _switch_records(
    op: Literal["disable", "enable"],
    nodes: DryRunNodes,
    name: str,
    words: list[str],
    zone: str | None,
    *,
    ptr: bool,
    publish: bool = False,
) -> None:
    _, rrtype, data = _parse_record_arguments(words, nodes)
    if ptr:
        check_ptr_applies(rrtype)

    async def plan(zones: NodeZones) -> tuple[str, requests.Change]:
        zone_name, owner = await _find_zone_and_owner(nodes, zones, zone, name, rrtype)
        qualified = await _qualify_stored_data(nodes, zones, zone_name, owner, rrtype, data)
        change: requests.Change = {"op": op, "name": owner, "type": rrtype, "data": qualified}
        return zone_name, change

    zone_name, change = nodes.call(lambda client: plan(client.zones))
    result = nodes.call(lambda client: client.zones.change(zone_name, [change], ptr=ptr, publish=publish))
    _print_changed(result, nodes)


@app.command()
def comment(
    nodes: DryRunNodes,
    name: Owner,
    rrtype: Annotated[str, argument("TYPE", "Record type, such as A or MX.", parser=type_argument)],
    texts: Annotated[
        list[str] | None, argument("TEXT", "The comments, one quoted argument for each.")
    ] = None,
    clear: Annotated[bool, option("--clear", "Remove all comments.")] = False,
    zone: Zone = None,
) -> None:
    """Replace the comments on the records of NAME and TYPE. This doesn't raise the serial."""
    if bool(texts) == clear:
        raise ConfigError("give either the text of a comment or --clear")
    if texts and len(texts) > 1 and all(len(text.split()) == 1 for text in texts):
        texts = [" ".join(texts)]
        nodes.note(f"the arguments after {rrtype} are read as one comment: {printable(texts[0])}")
    comments = _comment_objects(texts or ())

    async def plan(zones: NodeZones) -> tuple[str, requests.Change]:
        zone_name, owner = await _find_zone_and_owner(nodes, zones, zone, name, rrtype)
        if comments and not await zones.records(zone_name, owner, rrtype, inactive=True):
            nodes.note(f"{name} has no {rrtype} records")
        change: requests.Change = {"op": "comment", "name": owner, "type": rrtype, "comments": comments}
        return zone_name, change

    zone_name, change = nodes.call(lambda client: plan(client.zones))
    result = nodes.call(lambda client: client.zones.change(zone_name, [change]))
    _print_changed(result, nodes)


@app.command()
def get(
    nodes: Nodes,
    name: Owner,
    rrtype: OnlyType = None,
    zone: Zone = None,
    with_comments: WithComments = False,
    consistency: Consistency = "consistent",
) -> None:
    """Print the records of NAME, with comments and disabled records. Exits 3 if there are no records."""

    async def action(zones: NodeZones) -> list[responses.UserRRset]:
        zone_name, owner = await _find_zone_and_owner(nodes, zones, zone, name, rrtype)
        records = await zones.records(zone_name, owner, rrtype, consistency, inactive=True)
        if not any(rrset["data"] or rrset.get("disabled") for rrset in records):
            comments = " ".join(record_lines(records))
            remark = f", only comments: {comments}" if comments else ""
            if any(rrset.get("state") == "hidden" for rrset in records):
                remark = ": the view hides them"
            raise ClientNotFound(404, "not_found", f"no matching records at {name}{remark}")
        return records

    records = nodes.call(lambda client: action(client.zones))
    nodes.show(
        {"records": records}, lambda: print_record_lines(record_lines(records), with_comments=with_comments)
    )


@app.command(name="list")
def list_records(
    nodes: Nodes,
    zone: Annotated[str, argument("ZONE", "Name of the zone, or ZONE..VIEW.", parser=zone_argument)],
    rrtype: Annotated[
        str | None, option("--type TYPE", "Only records of this type.", parser=type_argument)
    ] = None,
    with_comments: WithComments = False,
    consistency: Consistency = "consistent",
) -> None:
    """List all records in a zone. Exits 3 if the zone does not exist."""

    document = JsonList("records")
    last_name = ""

    async def action(zones: NodeZones) -> None:
        nonlocal last_name  # After a failover, the listing resumes after this name.
        async for page in zones.record_pages(zone, rrtype, consistency, after=last_name, inactive=True):
            if nodes.as_json:
                document.add(page)
            else:
                print_record_lines(record_lines(page), with_comments=with_comments)
            last_name = page[-1]["name"] if page else last_name

    nodes.call(lambda client: action(client.zones))
    if nodes.as_json:
        document.end()


app.command()(bulk.paste)
app.command(name="replace-address")(bulk.replace_address)

_SINGLE_WORD_TYPES: Final = frozenset(("A", "AAAA", "ALIAS", "CNAME", "DNAME", "EUI48", "EUI64", "NS", "PTR"))
"""Types whose data is a single word, so that each argument is always a separate record."""
_COMMON_TYPES: Final = _SINGLE_WORD_TYPES | {"ANY", "CAA", "DS", "HTTPS", "MX", "SOA", "SRV", "TXT"}


def _is_type(word: str) -> bool:
    if word.upper() in _COMMON_TYPES:  # This saves most commands a slow import.
        return True
    from aspen.dns.text.presentation import type_number

    try:
        type_number(word)
    except InputError:
        return False
    return True


def _parse_record_arguments(words: list[str], output: Output) -> tuple[int | None, str, list[str]]:
    """Parse the arguments `[TTL] [IN] TYPE DATA…` into TTL, type and data. Raises `InputError`.

    Normally each DATA argument is one record. If the user forgot to quote a record with several words, such
    as `10 mail` or `v=spf1 mx -all`, the arguments are joined.
    """
    optional_count, ttl = parse_ttl_and_class(words)
    # If only a TTL or class was given, treat it as the type. It is then rejected as an unknown type.
    rrtype, *data = words[optional_count:] or words
    rrtype = type_argument(rrtype)
    if _is_unquoted_record(rrtype.upper(), data):
        data = [" ".join(text or '""' for text in data)]
        output.note(f"the arguments after {rrtype} are read as one record: {data[0]}")
    return ttl, rrtype, [ascii_data(rrtype, text) for text in data]


def _is_unquoted_record(rrtype: str, data: list[str]) -> bool:
    """Return True if the arguments look like the words of one record rather than several records."""
    if len(data) < 2 or len(data[0].split()) != 1 or rrtype in _SINGLE_WORD_TYPES:
        return False
    if rrtype not in ("TXT", "SPF"):
        return _is_type(rrtype)
    # Join text only if it is a single policy, such as SPF (`v=spf1 mx -all`) or DKIM (`k=rsa; p=…`).
    first, *others = data
    starts_policy = first.lower().startswith("v=") or first.endswith(";")
    has_second_policy = any(text.lower().startswith("v=") for text in others)
    return starts_policy and not has_second_policy


async def _find_zone_and_owner(
    output: Output, zones: NodeZones, zone: str | None, name: str, rrtype: str | None
) -> tuple[str, str]:
    """Return the zone and the owner name for a request.

    Without --zone, the zone is looked up by name. A DS record belongs to the parent zone (RFC 4035 §2.4).
    If the name or the zone ends with `..VIEW`, the returned zone does, and the owner name doesn't.
    """
    name, view = split_view(name)
    if zone is not None:
        zone, zone_view = split_view(zone)
        if view and zone_view and view != zone_view:
            raise ConfigError(f"the name is in the view {view}, but --zone is in the view {zone_view}")
        zone = with_view(zone, view or zone_view)
        return zone, _make_qualifier(output, zones, zone).qualify_owner(name, rrtype)
    typed_name = name
    name = reverse_name(name)
    absolute = name if name.endswith(".") else name + "."
    parent = absolute.partition(".")[2] or "."
    is_ds = (rrtype or "").upper() == "DS"
    if name != typed_name and not view:
        return await _find_reverse_owner(zones, typed_name, absolute, rrtype)
    zone = await zones.find_zone(with_view(parent if is_ds else absolute, view))
    is_apex = split_view(zone)[0].removesuffix(".") == name.lower().removesuffix(".")
    if is_apex and rrtype and not _is_type(rrtype):
        # pdnsutil and knotc take ZONE NAME TYPE. The node goes on to reject the type.
        arguments = shlex.join(["--zone", with_view(name, view), rrtype])
        output.note(
            printable(f"if {rrtype} is a name in the zone, put --zone before the zone: {arguments} …")
        )
    return zone, absolute


async def _find_reverse_owner(
    zones: NodeZones, address: str, name: str, rrtype: str | None
) -> tuple[str, str]:
    """Return the zone and the owner for an address. A PTR record may be in a classless zone (RFC 2317)."""
    try:
        zone = await zones.find_zone(name)
    except ClientNotFound:
        classless = await find_classless_owner(zones, address)
        if classless is None:
            raise
        return classless
    if (rrtype or "").upper() == "PTR" and await zones.records(zone, name, "CNAME"):
        return await find_classless_owner(zones, address) or (zone, name)
    return zone, name


async def _qualify_stored_data(
    output: Output, zones: NodeZones, zone: str, owner: str, rrtype: str, data: list[str]
) -> list[str]:
    """Make the names in the data of existing records absolute.

    A name is taken as relative if a stored record contains that name with the zone appended.
    """
    stored_words: set[str] = set()
    for rrset in await zones.records(zone, owner, rrtype, inactive=True):
        stored_words.update(" ".join((*rrset["data"], *rrset.get("disabled", ()))).lower().split())
    apex, _ = split_view(zone)
    qualifier = NameQualifier(
        apex, lambda target: target.lower() in stored_words, without_trivial_notes(output.note)
    )
    return [qualifier.qualify_data(rrtype, text) for text in data]


async def _expected_rrset(
    output: Output, zones: NodeZones, zone: str, owner: str, rrtype: str, expect: list[str]
) -> requests.ExpectedRRset:
    """Return the condition for --expect. The node compares text and TTLs, so both are taken from it."""
    from aspen.dns.zones.record_input import data_key, zone_name_from_text

    if expect == [""]:
        return {"data": [], "exclusive": True}
    if "" in expect:
        raise ConfigError("--expect '' means that there are no records, so it can't be repeated")
    apex = zone_name_from_text(zone).apex
    typed = [ascii_data(rrtype, text) for text in expect]
    qualified = await _qualify_stored_data(output, zones, zone, owner, rrtype, typed)
    rrsets = await zones.records(zone, owner, rrtype)
    stored = {data_key(rrtype, text, apex): text for rrset in rrsets for text in rrset["data"]}
    data = [stored.get(data_key(rrtype, text, apex), text) for text in qualified]
    return {"data": data, "ttl": rrsets[0]["ttl"] if rrsets else 0}


def _send_change(
    nodes: DryRunNodes, zone: str, change: requests.Change, *, ptr: bool, publish: bool = False
) -> responses.RecordsChanged:
    """Send a change. If its condition fails, say what the name has instead."""
    try:
        return nodes.call(lambda client: client.zones.change(zone, [change], ptr=ptr, publish=publish))
    except ClientError as error:
        if error.code != "changed_since" or "expected" not in change:
            raise
    from aspen.cli.failures import Exit, ExitCodeError

    rrsets = nodes.call(lambda client: client.zones.records(zone, change["name"], change["type"]))
    current = ", ".join(text for rrset in rrsets for text in rrset["data"])
    if not current and (expected := change["expected"]) and expected.get("exclusive"):
        current = "addresses" if (change["type"] or "").upper() == "ALIAS" else "an ALIAS"
    current = current or "no records"
    reason = f"{_describe_target(change['name'], change['type'])} is not as expected: it has {current}"
    raise ExitCodeError(Exit.COMPARE_FAILED, reason, code="changed_since")


def _comment_objects(texts: Iterable[str]) -> list[requests.Comment]:
    """Convert comments to their form in the API. An empty text stands for no comment."""
    return [{"content": text} for text in texts if text]


def _make_qualifier(output: Output, zones: NodeZones, zone: str) -> NameQualifier:
    from aspen.client.plain import finish

    apex, _ = split_view(zone)
    # The callback is synchronous. `finish` runs the blocking client's coroutine and returns its result.
    return NameQualifier(
        apex, lambda name: bool(finish(zones.records(zone, name))), without_trivial_notes(output.note)
    )


def _describe_target(owner: str, rrtype: str | None) -> str:
    return owner if rrtype is None else f"{owner} {rrtype.upper()}"


def _print_changed(result: responses.RecordsChanged, output: DryRunNodes, effect_in_view: str = "") -> None:
    """Print the result of a change. For a variant, `effect_in_view` replaces the number of records."""
    changed = f"{result['zone']} changed, serial {result['serial']}"
    _, view = split_view(result["zone"])
    if view:
        records = "1 record" if result["changed"] == 1 else f"{result['changed']} records"
        effect = effect_in_view or f"{records} changed"
        changed = f"{result['zone']}: {effect}, serial {result['serial']}"
    ptr_offers = result.get("ptr", ())
    unchanged = f"nothing to change in {result['zone']}" if ptr_offers else "nothing to change"
    output.show(result, changed if result["changed"] else unchanged)
    output.print_findings(result.get("warnings", ()))
    if not output.as_json:
        print_ptr_results(ptr_offers, dry_run=output.dry_run)
    exit_if_ptr_failed(ptr_offers)


def _print_alias_lookups(lookups: Iterable[responses.AliasLookup]) -> None:
    """Print the addresses of external ALIAS targets. A target without any is among the lint warnings."""
    for lookup in lookups:
        if lookup["addresses"]:
            addresses = ", ".join(lookup["addresses"])
            print(f"{lookup['target']} has {addresses}; it is looked up about every {lookup['interval_s']} s")
