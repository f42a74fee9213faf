"""`aspen record`: the records of zones."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any, Final

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Consistency, JsonList, Nodes, Output
from aspen.cli.dry_run import Changing, record_lines
from aspen.cli.findings import of_change, warn
from aspen.cli.names import (
    TypedNames,
    ascii_data,
    before_type,
    name_argument,
    reverse_name,
    ttl_argument,
    type_argument,
    zone_argument,
)
from aspen.errors import ClientNotFound

if TYPE_CHECKING:
    from aspen.client.zones import NodeZones

app = Group("Show and change the records of zones.", also={"add": ["set", "--add"]})

Owner = Annotated[
    str,
    argument(
        "NAME",
        "The full name. With --zone, a name without a final dot is relative to the zone.",
        parser=name_argument,
    ),
]
Type = Annotated[str, argument("TYPE", "A, MX, TXT, TYPE65280, …")]
OnlyType = Annotated[str | None, argument("TYPE", "Only this type.", parser=type_argument)]
Data = Annotated[
    list[str],
    argument(
        "DATA",
        "The data, one argument per record, such as '10 mail'. TXT data needs no quotes of its own. "
        "Names are full, as in mail.example.net, or one label in the zone.",
    ),
]
Zone = Annotated[
    str | None,
    option("--zone ZONE", "The zone. By default the one that contains NAME.", parser=zone_argument),
]
Ttl = Annotated[
    int | None,
    option(
        "SECONDS",
        "The TTL, as in 300 or 5m. By default the zone's, and with --add that of the existing records.",
        parser=ttl_argument,
    ),
]


_DASHES: Final = {"ignore_unknown_options": True}
"""For data such as `-all`."""


@app.command(name="set", context_settings=_DASHES)
def set_records(
    nodes: Changing,
    name: Owner,
    rrtype: Type,
    data: Data,
    ttl: Ttl = None,
    add: Annotated[bool, option("--add", "Keep the existing records.")] = False,
    zone: Zone = None,
) -> None:
    """Set the records of NAME and TYPE to DATA. Returns once a quorum has stored them."""
    first_ttl, rrtype, data = _as_meant([rrtype, *data], nodes)
    change = {"op": "add" if add else "set", "type": rrtype, "ttl": first_ttl if ttl is None else ttl}

    async def action(zones: NodeZones) -> tuple[dict[str, Any], list[dict[str, Any]]]:
        where, owner = await _where(nodes, zones, zone, name, rrtype)
        names = _names(nodes, zones, where)
        written = [names.data(rrtype, text) for text in data]
        done = await zones.change(where, [{**change, "name": owner, "data": written}])
        return done, [] if nodes.as_json else await of_change(zones, where, owner, rrtype)

    done, doubts = nodes.ask_zones(action)
    _print_changed(done, nodes)
    warn(doubts)


@app.command(context_settings=_DASHES)
def delete(
    nodes: Changing,
    name: Owner,
    rrtype: OnlyType = None,
    data: Annotated[list[str] | None, argument("DATA", "Only records with this data.")] = None,
    zone: Zone = None,
) -> None:
    """Delete the records of NAME: all, those of TYPE, or those with this DATA. Exits 3 if there were none."""
    if rrtype is not None:
        _, rrtype, data = _as_meant([rrtype, *(data or ())], nodes)

    async def action(zones: NodeZones) -> dict[str, Any]:
        where, owner = await _where(nodes, zones, zone, name, rrtype)
        change = {"op": "delete", "name": owner, "type": rrtype, "data": data or ()}
        if rrtype is not None and data:
            stored = await zones.records(where, owner, rrtype)
            known = {word.lower() for each in stored for text in each["data"] for word in text.split()}
            names = TypedNames(where, lambda each: each.lower() in known, nodes.note)
            change["data"] = [names.data(rrtype, text) for text in data]
        done = await zones.change(where, [change])
        if not done["changed"]:
            raise ClientNotFound(200, "not_found", "there were no such records")
        return done

    _print_changed(nodes.ask_zones(action), nodes)


@app.command()
def get(
    nodes: Nodes,
    name: Owner,
    rrtype: OnlyType = None,
    zone: Zone = None,
    consistency: Consistency = "consistent",
) -> None:
    """Print the records of NAME. Exits 3 if there are none."""

    async def action(zones: NodeZones) -> list[dict[str, Any]]:
        where, owner = await _where(nodes, zones, zone, name, rrtype)
        found = await zones.records(where, owner, rrtype, consistency)
        if not found:
            raise ClientNotFound(404, "not_found", f"there are no such records at {name}")
        return found

    records = nodes.ask_zones(action)
    nodes.show({"records": records}, lambda: _print_records(records))


@app.command(name="list")
def list_records(
    nodes: Nodes,
    zone: Annotated[str, argument("ZONE", "The zone's name.", parser=zone_argument)],
    rrtype: Annotated[str | None, option("--type TYPE", "Only this type.", parser=type_argument)] = None,
    consistency: Consistency = "consistent",
) -> None:
    """Print all records of a zone. Exits 3 if there is no such zone."""

    document = JsonList("records")
    last = ""

    async def action(zones: NodeZones) -> None:
        nonlocal last  # the next node continues here if this one fails
        async for page in zones.record_pages(zone, rrtype, consistency, after=last):
            if nodes.as_json:
                document.add(page)
            else:
                _print_records(page)
            last = page[-1]["name"] if page else last

    nodes.ask_zones(action)
    if nodes.as_json:
        document.end()


_OF_ONE_WORD: Final = frozenset(("A", "AAAA", "ALIAS", "CNAME", "DNAME", "EUI48", "EUI64", "NS", "PTR"))
"""Types whose data is one word, so that two are two records."""


def _as_meant(words: list[str], output: Output) -> tuple[int | None, str, list[str]]:
    """TTL, type and data of `[TTL] [IN] TYPE DATA…`. Raises `InputError`.

    Each argument is a record's data. But without quotes around them, the words of a policy (`v=spf1 mx -all`,
    `k=rsa; p=…`) or the fields of a record (`10 mail`) are several arguments.
    """
    count, ttl = before_type(words)
    rrtype, *data = words[count:] or words
    rrtype = type_argument(rrtype)
    is_one = len(data) > 1 and len(data[0].split()) == 1 and rrtype.upper() not in _OF_ONE_WORD
    if rrtype.upper() in ("TXT", "SPF"):
        begins = data[0][:2].lower() == "v=" or data[0].endswith(";") if is_one else False
        is_one = begins and not any(text[:2].lower() == "v=" for text in data[1:])
    if is_one:
        data = [" ".join(text or '""' for text in data)]
        output.note(f"the arguments after {rrtype} are read as one record: {data[0]}")
    return ttl, rrtype, [ascii_data(rrtype, text) for text in data]


async def _where(
    output: Output, zones: NodeZones, zone: str | None, name: str, rrtype: str | None
) -> tuple[str, str]:
    """The zone of a name, and the name for the request. The DS of a zone is in its parent (RFC 4035 §2.4)."""
    if zone is not None:
        return zone, _names(output, zones, zone).owner(name)
    name = reverse_name(name)
    absolute = name if name.endswith(".") else name + "."
    above = absolute.partition(".")[2] or "."
    return await zones.of(above if (rrtype or "").upper() == "DS" else absolute), absolute


def _names(output: Output, zones: NodeZones, zone: str) -> TypedNames:
    from aspen.client.plain import finish

    return TypedNames(zone, lambda name: bool(finish(zones.records(zone, name))), output.note)


def _print_changed(done: dict[str, Any], output: Output) -> None:
    changed = f"{done['zone']} changed, serial {done['serial']}"
    output.show(done, changed if done["changed"] else "nothing to change")


def _print_records(records: Iterable[dict[str, Any]]) -> None:
    for line in record_lines(records):
        print(line)
