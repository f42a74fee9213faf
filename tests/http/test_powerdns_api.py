"""The PowerDNS API of a real node. `powerdns_requests` has what its clients send."""

import pytest
from powerdns_requests import ROWS, ask, check
from real_node import node_in_thread, url_of

TOKEN = "a-token-for-the-operators-of-this-test"


@pytest.fixture
def url(tmp_path):
    with node_in_thread(tmp_path / "node", admin_token=TOKEN) as beside:
        yield url_of(beside.node)


def test_clients_get_what_they_rely_on(url):
    for row in ROWS:
        check(row, ask(url, TOKEN, row))
