"""`aspen search`: find text in everything that the token may read, as the dashboard's search box does."""

from __future__ import annotations

from typing import Annotated, Final

from aspen.cli.command import argument
from aspen.cli.common import Nodes, warn
from aspen.errors import ClientNotFound

_STOP_ADVICE: Final = {"hits": "try a more specific search", "time": "the search ran out of time"}


def search(
    nodes: Nodes,
    text: Annotated[str, argument("TEXT", "Part of a name, a value or a comment, or an IP address.")],
) -> None:
    """Search all zones, services, keys and packets. Exits 3 if nothing matches.

    Exact names come first. Case is ignored, and an IP address also finds its PTR record.
    """
    answer = nodes.call(lambda client: client.search(text))
    if not answer["hits"] and not answer["stopped"]:
        raise ClientNotFound(200, "not_found", f"nothing matches {text!r}")
    rows = [(hit["kind"], hit["within"], hit["name"], hit["type"], hit["value"]) for hit in answer["hits"]]
    nodes.show_table(answer, ("kind", "in", "name", "type", "value"), rows)
    for source, reason in answer["stop_reasons"].items():
        warn(f"the results in {source} may be incomplete: {_STOP_ADVICE[reason]}")
