"""Sends the same requests to Aspen and PowerDNS. The responses must be equal except as listed in
`DIFFERENT`.
"""

import re

import pytest

from tests.support.cli.runner import is_listening
from tests.support.e2e.ports import free_port
from tests.support.e2e.secondaries import HOST, PowerDns
from tests.support.http.powerdns_requests import ROWS, TOKEN, ask, one_node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

DIFFERENT = {
    r"\.version$": "Aspen names itself",
    r"(LUA|uptime): (?!status)": "settings and statistics are each server's own",
    r"autoprimaries_url": "Aspen has none",
    r"REPLACE without records or comments is accepted": "released versions of Aspen accepted it",
    r"serial$": "Aspen raises the serial at each change; PowerDNS only with `soa_edit_api`",
    r"SOA(\t|\]\.records)": "so the SOA differs; and Aspen makes it of the first name server",
    r"disabled record is read back": "with `rrset_name`, PowerDNS 4.7 omits them, and adds others' comments",
    r"(signs|the DS): .*\.(id|dnskey|ds\[\d\])$": "the keys are random; PowerDNS 4.7 also has a DS of SHA-1",
    r"signs: \.privatekey": "Aspen doesn't show it",
}
"""Expected differences: a regular expression for `<row.why>: <field>`, mapped to the reason."""


def fields(value, path=""):
    """Yield each leaf value with its path. RRsets are keyed by name and type, since they are unordered."""
    if isinstance(value, dict) and value:
        for name, each in value.items():
            yield from fields(each, f"{path}.{name}")
    elif isinstance(value, list) and value:
        for at, each in enumerate(value):
            yield from fields(each, f"{path}[{each['name'] + each['type'] if path == '.rrsets' else at}]")
    else:
        yield path, value


def response_fields(url, row):
    answer = ask(url, TOKEN, row)
    if answer.status_code >= 400 or not answer.content:  # error messages differ
        return {"status": answer.status_code}
    body = answer.json() if "json" in answer.headers["Content-Type"] else {"zone": answer.text}
    if row.request.endswith("/export"):
        body = dict.fromkeys(body["zone"].splitlines(), True)
    return {"status": answer.status_code, **dict(fields(body))}


def test_responses_match_powerdns(tmp_path):
    with PowerDns(tmp_path) as real, one_node(tmp_path / "node") as aspen:
        port = free_port()
        real.more = f"api=yes\napi-key={TOKEN}\nwebserver-address={HOST}\nwebserver-port={port}"
        real.start()
        wait_until(lambda: is_listening(port), "PowerDNS listens", 60)
        differences = {}
        for row in ROWS:
            ours, theirs = (response_fields(url, row) for url in (aspen, f"http://{HOST}:{port}"))
            for field in ours.keys() | theirs.keys():
                if ours.get(field, ...) != theirs.get(field, ...):
                    differences[f"{row.why}: {field}"] = ours.get(field, ...), theirs.get(field, ...)
    unexplained = {
        at: differences[at] for at in sorted(differences) if not re.search("|".join(DIFFERENT), at)
    }
    assert not unexplained, "\n".join(map(str, unexplained.items()))
    assert all(any(re.search(each, at) for at in differences) for each in DIFFERENT)
