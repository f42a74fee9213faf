"""Whatever HTTP request a release accepted is still accepted, and has the same effect and response.

Each case in `http_cases.py` is sent to a real node of the release and to one of the current code, first as it
is and then in many variations. A response may gain fields, but none may vanish or change its type or value.
`test_names.py` covers the documented fields that no case makes a node send.
"""

from contextlib import ExitStack, closing

import pytest

from tests.support.e2e.cluster import wait_settled
from tests.support.released.differences import Accepted, unexplained
from tests.support.released.http_cases import CASES, INIT
from tests.support.released.nodes import isolated, node_of
from tests.support.released.replay import Replay, connect
from tests.support.releases import RELEASES
from tests.support.tiers import scaled

pytestmark = [pytest.mark.slow, pytest.mark.root]

ACCEPTED = [
    # Wrong results
    Accepted(
        r"^POST \S+/import.*/export was .* ; the web server"
        r"|^POST /v1/dry-run/\S+/import.*rrsets had 3 items, has 4"
        r"|^POST /api\S+ .*comments had 0 items",
        "An import used to lose the comments.",
        since="714f7384",
    ),
    Accepted(
        r"^POST /api\S+ .*response\.(kind|account|api_rectify|soa_edit_api) was",
        "These fields were reported as constants, whatever the client had sent, and unlike in PowerDNS.",
        since="714f7384",
    ),
    Accepted(
        r"^POST /api\S+ \(\?rrsets = False\): response.rrsets is missing",
        "The response had the RRsets although the client had asked to omit them.",
        since="714f7384",
    ),
    Accepted(
        r"^POST /api.*`slave_tsig_key_ids` names a TSIG key",
        "The zone was transferred without a signature, although the client had asked for one.",
        since="714f7384",
    ),
    Accepted(
        r"^PATCH /api\S+ \(rrsets.0.comments = \['other.test.'\]\): response had the status 204, has 422",
        "A malformed comment, which PowerDNS rejects, was reported as a success.",
        since="714f7384",
    ),
    Accepted(
        r"^GET /nic/update\S+&(offline=YES|ttl=300) \(",
        "The response was `good`, although the name stayed online or had another TTL.",
        since="714f7384",
    ),
    Accepted(
        r"^HEAD /nic/update.*was application/json, is text/plain",
        "dyndns2 clients can't read an error in JSON.",
        since="714f7384",
    ),
    Accepted(
        r"^\w+ /nic/update\S* \(\?ipv4 = ''\): (response was 'nochg|then \S+ \S+ had 3 items, has 4)",
        "714f7384 dropped the address in `myip`, which the other releases set.",
        since="0.3.0",
    ),
    # Releases that contradict each other. The newer one stands.
    Accepted(
        r"^GET /resolve.*Authority\[\]\.(TTL|data) was .*\b60'?, is .*\b3'?$",
        "An origin's negative TTL has been released as 60 and as 3 seconds.",
        since="f23540b",
    ),
    Accepted(
        r"^PUT /api\S+ \(zone = 'other.test.'\): response had the status 204, has 422",
        "`zone` has been released as ignored and as imported. An import must reject an invalid file.",
        since="714f7384",
    ),
]


@pytest.fixture
def replay(release, tmp_path):
    """Two nodes of the release and two of the current code, none of which is in a cluster yet."""
    pairs = [[node_of(version, tmp_path, node_id) for node_id in (1, 2)] for version in (release, None)]
    with isolated(tmp_path, *pairs[0], *pairs[1]), ExitStack() as stack:
        sides = [stack.enter_context(closing(connect(*pair))) for pair in pairs]
        yield Replay(*sides)


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_what_a_release_accepted_works_as_it_did(release, replay):
    found = [*replay.run(INIT)]
    wait_settled(replay.old.node)
    wait_settled(replay.new.node)
    # In CI, the releases share the variations of a case between them.
    step = scaled(3, nightly=1)
    share = slice(RELEASES.index(release) % step, None, step)
    for case in CASES:
        found += replay.run(case, share)

    breaks = unexplained(found, release, ACCEPTED)
    assert not breaks, breaks
    assert not replay.untested, "Add a case that the release accepts for each of these operations."
