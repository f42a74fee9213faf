"""Judges a failover by what clients and operators can see: DNS answers, commands and metrics.

Only an observation that *began* after the deadline counts as a violation. A busy machine that slows down the
oracle's own queries and commands therefore can't fail a run.
"""

import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import dns.exception
import dns.message
import dns.query
import dns.rcode

from tests.support.e2e.clients import texts
from tests.support.failover.faults import Fault
from tests.support.failover.site import EXTERNAL, EXTERNAL_TTL_S, NAMES, Name, Site, run_command
from tests.support.faults.testbed import FaultyNode

RULE_S = 30.0
RECOVERY_S = 90.0
"""This allows for the longest backoff of a write that has failed."""
POLL_S = 0.5

SERVFAIL = ("SERVFAIL",)
NO_RESPONSE = ("no response",)


class Violation(AssertionError):
    pass


def ask(node: FaultyNode, name: Name, *, tcp: bool = False) -> tuple[str, ...]:
    """Return the sorted addresses of a name, or else the response code or `NO_RESPONSE`."""
    query = dns.message.make_query(name.domain, "A")
    options = {"where": node.host, "port": node.dns_port, "source": name.client, "timeout": 2}
    try:
        if tcp:
            response = dns.query.tcp(query, **options)
        else:
            # Another node's late response to an earlier query can arrive at the same port.
            response, _ = dns.query.udp_with_fallback(query, ignore_unexpected=True, **options)
    except OSError, EOFError, dns.exception.Timeout:
        return NO_RESPONSE
    return tuple(texts(response, "A")) or (dns.rcode.to_text(response.rcode()),)


def _answers(node: FaultyNode, name: Name) -> set[tuple[str, ...]]:
    """A worker process answers over UDP, and the node itself over TCP."""
    over_tcp = ask(node, name, tcp=True)
    return {over_tcp} if over_tcp == NO_RESPONSE else {over_tcp, ask(node, name)}


def require_in_dns(site: Site, address: str) -> None:
    """Require that no node denies a working address, and that not all of them fail to answer."""
    for name in NAMES:
        answers = {node: ask(node, name) for node in site.bed}
        definite = set(answers.values()) - {SERVFAIL, NO_RESPONSE}
        if any(address not in answer for answer in definite) or set(answers.values()) == {SERVFAIL}:
            raise Violation(f"{name.domain} lost the working address {address}: {answers}")


def require_rule(site: Site, fault: Fault, killed_s: float, *, hold: bool) -> Counter[str]:
    """Wait until the rule holds for every name on every node, and count the ways in which it does.

    With `hold`, it must still hold after the deadline.
    """
    while True:
        elapsed_s = time.monotonic() - killed_s
        outcomes: Counter[str] = Counter()
        overdue = []
        # Commands take seconds, which must not give the other nodes extra time.
        with ThreadPoolExecutor(2 * len(site.bed.nodes)) as threads:
            verdicts = {pair: threads.submit(_judge, site, fault, *pair) for pair in product(site.bed, NAMES)}
        for (node, name), verdict in verdicts.items():
            try:
                outcomes[verdict.result()] += 1
            except Violation as violation:
                outcomes["pending"] += 1
                if elapsed_s > RULE_S + (EXTERNAL_TTL_S if name is EXTERNAL else 0):
                    overdue.append(f"{name.domain} on {node}: {violation}")
        if overdue:
            raise Violation("\n    ".join([f"{elapsed_s:.0f} s after the server died:", *overdue]))
        if not outcomes["pending"] and (elapsed_s > RULE_S or not hold):
            return outcomes
        time.sleep(POLL_S)


def _judge(site: Site, fault: Fault, node: FaultyNode, name: Name) -> str:
    wrong = _answers(node, name) - {site.working}
    if not wrong:
        return "followed"
    if wrong == {SERVFAIL} and node in fault.may_lag and _is_behind(site, node):
        return "SERVFAIL"
    if name in fault.reasons and wrong.isdisjoint({SERVFAIL, NO_RESPONSE}):
        try:
            _require_report(node, name, fault.reasons[name])
        except Violation:
            if _answers(node, name) == {site.working}:  # The report has ended while the commands ran.
                return "followed"
            raise
        return "reported"
    raise Violation(f"answers {wrong}")


def _is_behind(site: Site, node: FaultyNode) -> bool:
    applied = node.status_field("applied_index", 0)
    return any(other.status_field("applied_index", 0) > applied for other in site.bed if other is not node)


def _require_report(node: FaultyNode, name: Name, reason: str) -> None:
    if not _failing_aliases(node):
        raise Violation("has the dead address, but aspen_aliases_failing doesn't count it")

    health = run_command(node, "health --json")
    checks = json.loads(health.stdout or "{}").get("checks", ())
    reasons = [check["reason"] for check in checks if check["status"] != "healthy"]
    about_name = (text for text in reasons if f": {name.domain}" in text or "; and at least" in text)
    if not any(re.search(reason, text) for text in about_name):
        raise Violation(f"`aspen health` doesn't say {reason!r}: {reasons} {health.stderr}")

    checked = run_command(node, f"zone check {name.zone} --json")
    findings = json.loads(checked.stdout or "{}").get("findings", ())
    failing = {each["name"]: each["reason"] for each in findings if each["rule"] == "alias-failing"}
    if not re.search(reason, failing.get(f"{name.domain}.", "")):
        raise Violation(f"`aspen zone check` doesn't say {reason!r}: {findings} {checked.stderr}")


def _failing_aliases(node: FaultyNode) -> float:
    values = re.findall(rb"^aspen_aliases_failing (\S+)$", node.probe("/metrics").body, re.MULTILINE)
    return sum(map(float, values))


def require_recovery(site: Site) -> None:
    """Wait until every name has exactly the working addresses, and no node reports anything."""
    deadline_s = time.monotonic() + RECOVERY_S
    while problem := next(_remaining_problems(site), None):
        if time.monotonic() > deadline_s:
            raise Violation(f"after {RECOVERY_S:g} s without a fault, {problem}")
        time.sleep(POLL_S)


def _remaining_problems(site: Site) -> Iterator[str]:
    for node, name in product(site.bed, NAMES):
        if (answers := _answers(node, name)) != {site.working}:
            yield f"{node} answers {answers} for {name.domain}"
    for node in site.bed:
        health = node.probe("/health")
        if health.status != 200 or health.json["status"] != "healthy":
            yield f"{node} isn't healthy: {health.json['reasons'] if health.status else 'no response'}"
        if _failing_aliases(node):
            yield f"{node} still counts failing aliases"
