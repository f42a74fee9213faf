"""The operator's commands of `aspen pkarr`: list and remove packets, and decide which keys may publish."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

from aspen.base.limits import PKARR_LIST_DEFAULT, PKARR_LIST_MAX
from aspen.base.z32 import encode_key
from aspen.cli.command import Group, argument, option
from aspen.cli.common import (
    Consistency,
    JsonList,
    Nodes,
    WritingNodes,
    listing_limit,
    print_table,
    printable,
    progress,
)
from aspen.cli.durations import duration, format_age

if TYPE_CHECKING:
    from aspen.client.calls import NodeCalls
    from aspen.operations.pkarr import KeyList, PacketPage, PacketSummary

_AGE_MAX_S: Final = 36_500 * 86_400
_EMBEDDED_KEY: Final = re.compile(r"(?<![^:/@.])[a-z1-9]{52}(?![^.:/?#])", re.IGNORECASE)
"""Finds a 52-character public key in `pk:KEY`, a URL or a domain name, the forms that pkarr clients accept.
The lookarounds require a separator, or the start or end of the text, on each side of the key."""

PublicKey = Annotated[
    str,
    argument(
        "KEY",
        "The public key, as 52 z-base-32 characters or 64 hexadecimal digits. A URL or domain "
        "name that contains the z-base-32 form also works.",
    ),
]


def parse_public_key(text: str) -> bytes:
    from aspen.identity import parse_endpoint_id

    embedded = _EMBEDDED_KEY.search(text)
    return parse_endpoint_id(embedded[0].lower() if embedded else text)


def _parse_age_ms(text: str) -> int:
    return round(1_000 * duration(maximum=_AGE_MAX_S)(text))


def list_packets(
    nodes: Nodes,
    text: Annotated[
        str | None, option("TEXT", "Only packets whose key or records contain this text or IP address.")
    ] = None,
    older_than: Annotated[
        int | None,
        option(
            "AGE", "Only packets last published at least this long ago, such as 2d.", parser=_parse_age_ms
        ),
    ] = None,
    newer_than: Annotated[
        int | None, option("AGE", "Only packets published within this time.", parser=_parse_age_ms)
    ] = None,
    after: Annotated[str | None, option("KEY", "Continue a listing after this key.")] = None,
    limit: Annotated[
        int | None, option("N", f"Maximum number of packets. [{PKARR_LIST_DEFAULT} on a terminal]", min=1)
    ] = None,
    consistency: Consistency = "consistent",
) -> None:
    """List the stored packets, with their size, age and first records."""
    import msgspec

    async def read_page(start: str | None, count: int, client: NodeCalls) -> PacketPage:
        return await client.pkarr_list(
            text=text,
            min_age_ms=older_than,
            max_age_ms=newer_than,
            after=start,
            limit=min(count, PKARR_LIST_MAX),
            consistency=consistency,
        )

    def show(packets: Sequence[PacketSummary]) -> None:
        if nodes.as_json:
            document.add(msgspec.to_builtins(packets))
        else:
            _print_packets(packets, header=is_first_page or sys.stdout.isatty())

    start = None if after is None else encode_key(parse_public_key(after))
    remaining = listing_limit(limit, on_terminal=PKARR_LIST_DEFAULT)
    document = JsonList("packets")
    packets: list[PacketSummary] = []
    scanned = 0
    is_first_page = True
    with progress("keys searched:", total=None) as advance:
        while True:
            page = nodes.call(partial(read_page, start, remaining))
            scanned += page.scanned
            advance(page.scanned, scanned)
            if sys.stdout.isatty():  # The progress bar would be in the way.
                packets += page.packets
            else:
                show(page.packets)
            is_first_page = False
            start = page.next_after
            remaining -= len(page.packets)
            if start is None or not remaining:
                break
    if sys.stdout.isatty():
        show(packets)
    if nodes.as_json:
        document.end(next_after=page.next_after, scanned=scanned)
    if page.next_after is not None:
        nodes.note(f"There may be more packets. Raise --limit, or continue with --after {page.next_after}")


def _print_packets(packets: Sequence[PacketSummary], *, header: bool) -> None:
    if packets and sys.stdout.isatty():
        for packet in packets:
            print(f"{packet.key}  {format_age(packet.age_ms)}, {packet.size_bytes} bytes, {packet.state}")
            for record in packet.records:
                print(f"  {printable(record)}")
            if packet.has_more_records:
                print("  ...")
        return
    rows = []
    for packet in packets:
        records = ", ".join((*packet.records, "...") if packet.has_more_records else packet.records)
        rows.append((packet.key, format_age(packet.age_ms), str(packet.size_bytes), packet.state, records))
    print_table(None, ("key", "age", "bytes", "state", "records"), rows, header=header)


def remove_packet(nodes: Nodes, public_key: PublicKey) -> None:
    """Remove the stored packet of any key, as an operator. Exits 3 if there is none.

    That packet can't be published again, but a newer one can. To prevent that, use `aspen pkarr deny add`.
    """
    key = encode_key(parse_public_key(public_key))
    nodes.call(lambda client: client.pkarr_remove(key))
    nodes.show({"public_key": key, "removed": True}, f"removed the packet of {key}")


def key_list_commands(key_list: KeyList, effect: str) -> Group:
    """Return the commands for the `denied` or the `allowed` keys. `effect` says what the list does."""
    group = Group(f"Manage the {key_list} keys. {effect}")

    @group.command("list")
    def show(nodes: Nodes) -> None:
        """Show the keys on the list. A node's configuration may add others."""
        keys = nodes.call(lambda client: client.pkarr_keys(key_list))
        rows = list(keys.items())
        nodes.show({"keys": keys}, lambda: print_table(None, ("key", "reason"), rows, no_wrap=("key",)))

    @group.command()
    def add(
        nodes: WritingNodes,
        public_key: PublicKey,
        reason: Annotated[str, option("TEXT", "A note for other operators.")] = "",
    ) -> None:
        """Add a key to the list. Packets that are already stored remain."""
        key = encode_key(parse_public_key(public_key))
        nodes.call(lambda client: client.pkarr_add_key(key_list, key, reason))
        nodes.show({"public_key": key, key_list: True}, f"added {key} to the {key_list} keys")
        nodes.note(effect)

    @group.command()
    def remove(nodes: WritingNodes, public_key: PublicKey) -> None:
        """Remove a key from the list. Exits 3 if it isn't there."""
        key = encode_key(parse_public_key(public_key))
        nodes.call(lambda client: client.pkarr_remove_key(key_list, key))
        nodes.show({"public_key": key, key_list: False}, f"removed {key} from the {key_list} keys")

    return group
