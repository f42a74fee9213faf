"""Starts the twins, and compares what an outsider gets from them."""

import difflib
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from tests.zones.twins import dns_probes, http_probes
from tests.zones.twins.operations import ACL_ORIGIN, VIEW_ORIGIN, Operator
from tests.zones.twins.twin import Twin, running_twin

Probe = Callable[[Twin, Sequence[str]], dns_probes.Observations]
PROBES: tuple[Probe, ...] = (
    dns_probes.outgoing_messages,
    dns_probes.plain_queries,
    dns_probes.tls_queries,
    dns_probes.quic_queries,
    dns_probes.https_queries,
    dns_probes.chain_walk,
    dns_probes.transfers,
    dns_probes.catalog_queries,
    dns_probes.other_opcodes,
    http_probes.public_routes,
    http_probes.token_writes,
    http_probes.token_reads,
    http_probes.monitored_problems,
    http_probes.query_statistics,
)


@asynccontextmanager
async def twins(folder: Path, seed: int) -> AsyncIterator[Operator]:
    async with (
        running_twin(folder / "full", [ACL_ORIGIN, VIEW_ORIGIN]) as full,
        running_twin(folder / "bare", [ACL_ORIGIN]) as bare,
    ):
        operator = Operator(full, bare, seed)
        await operator.set_up()
        yield operator


async def differences(operator: Operator, probes: Sequence[Probe] = PROBES) -> str:
    """Return a diff for each answer that differs. Lines with `+` come from the twin with private data."""
    names = sorted(operator.names)
    report = []
    for probe in probes:
        full = {question: answer async for question, answer in probe(operator.full, names)}
        bare = {question: answer async for question, answer in probe(operator.bare, names)}
        for question in full | bare:
            if full.get(question) != bare.get(question):
                texts = [json.dumps(each.get(question), indent=0).splitlines() for each in (bare, full)]
                _, _, *lines = difflib.unified_diff(*texts, n=0, lineterm="")
                report += [f"{probe.__name__}: {question}", *(line for line in lines if line[0] != "@")]
    for twin in operator.twins:
        twin.resolver.queries.clear()  # The guest has asked for the secret names too.
    return "\n".join(report)
