"""`aspen zone`: authored zones, and the keys that guard them."""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Consistency, JsonList, Nodes, Output, print_json, print_table, writing
from aspen.cli.dry_run import Changing, record_lines
from aspen.cli.failures import Exit
from aspen.cli.findings import MARKS, counted, is_open, of_change, warn
from aspen.cli.names import mailbox_argument, name_argument, new_records
from aspen.cli.zone import dnssec, history, tsig
from aspen.cli.zone.importing import import_zone, promote, secondary, standing
from aspen.cli.zone.options import Name, ZoneSettings
from aspen.limits import ZONE_SHOWN_RECORDS, ZONE_TTL_DEFAULT_S

if TYPE_CHECKING:
    from aspen.client.zones import NodeZones

app = Group("Authored zones.", also={"add": ["create"], "follow": ["secondary"], "unfollow": ["promote"]})

_RECORD_HELP = "A record to begin with, as in a master file: 'www 300 A 192.0.2.1'."


@app.command()
def create(
    settings: ZoneSettings,
    nodes: Changing,
    name: Name,
    nameserver: Annotated[
        list[str],
        option(
            "--ns NAME",
            "A nameserver (repeatable): its full name, or one label in the zone.",
            parser=name_argument,
        ),
    ],
    responsible: Annotated[
        str, option("NAME", "Mail address of the SOA, also as a name.", parser=mailbox_argument)
    ] = "hostmaster",
    record: Annotated[list[str] | None, option("RECORD", _RECORD_HELP)] = None,
) -> None:
    """Create a zone with SOA, NS and the records given."""
    names, records = new_records(record or (), name, nodes.note)
    servers = [names.name(host) for host in " ".join(nameserver).replace(",", " ").split()]
    if "." in responsible:
        responsible = names.name(responsible)
    ttl = settings.given.get("default_ttl_s", ZONE_TTL_DEFAULT_S)
    rrsets = [
        {"name": owner, "type": rrtype, "ttl": ttl if own is None else own, "data": [data]}
        for owner, own, rrtype, data in records
    ]
    new = {"name": name, "nameservers": servers, "responsible": responsible, "records": rrsets}
    zone = nodes.ask_zones(lambda zones: zones.create({**new, "settings": settings.given}))
    nodes.show(zone, lambda: _print_zone(zone, nodes, f"created {zone['name']}"))
    if not nodes.as_json:
        printed = {each["reason"] for each in zone.get("warnings", ()) if not nodes.dry_run}
        found = nodes.ask_zones(lambda zones: of_change(zones, name))
        warn(each for each in found if each["reason"] not in printed)


@app.command()
def catalog(settings: ZoneSettings, nodes: Nodes, name: Name) -> None:
    """Create a catalog zone (RFC 9432), from which secondaries learn which zones there are.

    It lists all enabled zones. Its transfer and notify settings hold for all zones that have none.
    """
    zone = nodes.ask_zones(lambda zones: zones.create_catalog(name, settings.given))
    _print_zone(zone, nodes, f"created {zone['name']}")


@app.command()
def defaults(
    nodes: Nodes,
    nameserver: Annotated[
        list[str] | None, option("--ns NAME", "A nameserver's full name (repeatable); '' for none.")
    ] = None,
) -> None:
    """Show or set the nameservers of zones that the PowerDNS API creates without any."""
    wanted = [*map(name_argument, " ".join(nameserver).replace(",", " ").split())] if nameserver else None
    stored = nodes.ask_zones(lambda zones: zones.default_nameservers(wanted))
    nodes.show(stored, "\n".join(stored["nameservers"]) or "there are no default nameservers")


@app.command(name="list")
def list_zones(nodes: Nodes, consistency: Consistency = "consistent") -> None:
    """List all zones."""
    document = JsonList("zones")
    rows: list[tuple[str, str, str, str]] = []
    last = ""

    async def action(zones: NodeZones) -> None:
        nonlocal last  # where the next node goes on, if this one is lost
        async for page in zones.pages(consistency, after=last):
            if nodes.as_json:
                document.add(page)
            else:
                rows.extend(map(_row, page))
            last = page[-1]["name"] if page else last

    nodes.ask_zones(action)
    if nodes.as_json:
        document.end()
    else:
        print_table(None, ("zone", "serial", "records", ""), rows)


@app.command()
def show(nodes: Nodes, name: Name, consistency: Consistency = "consistent") -> None:
    """Show a zone's settings and its first records. Exits 3 if there is none."""

    async def action(zones: NodeZones) -> tuple[dict[str, Any], list[dict[str, Any]]]:
        zone = await zones.show(name, consistency)
        if nodes.as_json:
            return zone, []
        pages = zones.record_pages(name, consistency=consistency, names=ZONE_SHOWN_RECORDS + 1)
        return zone, await anext(pages)

    zone, records = nodes.ask_zones(action)
    _print_zone(zone, nodes)
    for number, line in enumerate(record_lines(records)):
        if number == ZONE_SHOWN_RECORDS:
            print(f"There are more: `aspen record list {zone['name']}` prints all.")
            break
        print(line)


@app.command()
def configure(
    settings: ZoneSettings,
    nodes: Nodes,
    name: Name,
    enabled: Annotated[
        bool | None, option("--enable/--disable", "A disabled zone is as if it were not there.")
    ] = None,
) -> None:
    """Change settings of a zone; those not named stay. A list is replaced whole ('' empties it)."""
    changes = {"enabled": enabled, **settings.given} if enabled is not None else settings.given
    _print_zone(nodes.ask_zones(lambda zones: zones.configure(name, changes)), nodes)


@app.command()
def delete(nodes: Changing, name: Name) -> None:
    """Delete a zone and its records; zones below it stay. Exits 3 if there is none."""
    done = nodes.ask_zones(lambda zones: zones.delete(name))
    nodes.show(done, f"deleted {done['zone']} and its {done['changed']} records")


app.command(name="import")(import_zone)
app.command()(secondary)
app.command()(promote)
app.command()(history.log)
app.command()(history.undo)


@app.command()
def export(
    nodes: Nodes,
    name: Name,
    file: Annotated[Path, argument("FILE", "Where to write it; - is standard output.")] = Path("-"),
    consistency: Consistency = "consistent",
) -> None:
    """Write a zone as a master file. Exits 3 if there is none."""
    with tempfile.TemporaryFile() as whole:  # half a zone is not to look like one

        async def action(zones: NodeZones) -> None:
            whole.seek(0)
            whole.truncate()  # another node's answer may have broken off
            async for part in zones.export_parts(name, consistency):
                whole.write(part)

        nodes.talk_zones(action)
        size = whole.tell()
        whole.seek(0)
        if file == Path("-") and nodes.as_json:
            print_json({"zone": name, "master_file": whole.read().decode()})
            return
        with writing(str(file)) as out:
            shutil.copyfileobj(whole, out)
    if nodes.as_json:
        print_json({"zone": name, "file": str(file), "bytes": size})


@app.command()
def check(nodes: Nodes, name: Name, consistency: Consistency = "consistent") -> None:
    """Say what is wrong with a zone.

    A problem is a record that would be refused if it came in today, or for which BIND doesn't load the zone.
    Warnings are what named-checkzone and kzonecheck find beside that, names that seem to lack their
    final dot, and ACLs that allow more than was probably meant. Exits 1 if there is a problem.
    """
    found = nodes.ask_zones(lambda zones: zones.check(name, consistency))
    if nodes.as_json:
        print_json(found)
    else:
        rows = [
            (MARKS[each["level"]], each["name"], each["type"], each["reason"], each["rule"])
            for each in found["findings"]
        ]
        if rows:
            print_table(None, ("", "name", "type", "found", "rule"), rows)
        if found["more"]:
            print(f"… and {found['more']} more")
        print(counted(found["problems"], found["warnings"]))
    if found["problems"]:
        raise SystemExit(Exit.FAILED)


for command in dnssec.COMMANDS:
    app.command()(command)
app.add_group("key", tsig.app)
app.add_group("dnssec-key", dnssec.key_app)


def _row(zone: dict[str, Any]) -> tuple[str, str, str, str]:
    state = {"disabled": not zone["settings"]["enabled"], "signed": zone.get("signed")}
    state["open to unsigned updates"] = is_open(zone)
    shown = [name for name, holds in state.items() if holds]
    if follows := zone.get("follows"):
        shown += [f"{name} {text}" for name, text in standing(follows).items()]
    return zone["name"], str(zone["serial"]), str(zone["records"]), ", ".join(shown)


def _print_zone(zone: dict[str, Any], output: Output, first: str = "") -> None:
    if output.as_json:
        print_json(zone)
        return
    if first:
        print(first)
    rows = [(name, str(zone.get(name, False)).lower()) for name in ("serial", "records", "signed")]
    rows += standing(zone["follows"]).items() if zone.get("follows") else ()
    for name, value in zone["settings"].items():
        shown = ", ".join(map(str, value)) or "–" if isinstance(value, list) else str(value).lower()
        rows.append((name, shown))
    print_table(None if first else zone["name"], ("setting", "value"), rows)
    for each in zone.get("warnings", ()):
        print(f"warning: zone {zone['name']}: {each['reason']}", file=sys.stderr)
    for key in zone.get("missing_keys", ()):
        print(
            f"warning: zone {zone['name']} names the TSIG key {key}, which is not there: nobody can sign "
            f"with it until you `aspen zone key add {key.rstrip('.')}`",
            file=sys.stderr,
        )
