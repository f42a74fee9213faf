"""`aspen dig --as`: ask a node what it would answer to another client.

The query goes to the admin API, which checks the caller's permissions. Sending a client subnet over DNS
instead would let any local user read every view.
"""

from __future__ import annotations

import ipaddress

from aspen.cli.common import Nodes, printable
from aspen.cli.dig.query_options import QueryOptions
from aspen.cli.dig.question import Question, build_message
from aspen.client.zones import ExplainedAnswer
from aspen.errors import InputError


def ask_as(
    nodes: Nodes, question: Question, options: QueryOptions, address: str | None, key: str | None
) -> ExplainedAnswer:
    """Return the node's response to a client with this address or TSIG key. Raises `InputError`."""
    if options.http or options.enabled & {"tcp", "tls"}:
        raise InputError("--as asks the admin API at --addr, so the query has no transport to choose")
    if question.is_transfer:
        raise InputError("--as can't transfer a zone: use `aspen zone export ZONE..VIEW`")
    if address is not None:
        try:
            ipaddress.ip_address(address)
        except ValueError:
            raise InputError(f"--as needs an IPv4 or IPv6 address, not {address!r}") from None
    query = build_message(question, options)
    return nodes.call(lambda client: client.zones.explain_as(address, query, key=key))


def format_steps(answer: ExplainedAnswer) -> list[str]:
    return [f";; {number}. {printable(step['text'])}" for number, step in enumerate(answer.steps, 1)]


def describe_views(answer: ExplainedAnswer) -> str:
    """Say which views the client is in, in their order of precedence."""
    views = [f"{match['view']} ({match['network'] or 'by its key'})" for match in answer.views]
    return f"view: {', then '.join(views) or 'none'}"
