"""From the relay to a direct path and back, and into a cluster by the relay."""

import time

from lab import Host, HostNode
from processes import wait_until
from relayed import RELAY_ADDRESS, RELAYED, behind_nat, holds, path, put, start_relay


def firewall(host: Host, *, closed: bool) -> None:
    """Whether it lets no QUIC in; WebSocket it always does."""
    rules = "table ip no_quic { chain in { type filter hook input priority 0; meta l4proto udp drop; }; }"
    host.run("nft", "-f", "-", given=rules) if closed else host.run("nft", "delete", "table", "ip", "no_quic")


def test_a_direct_path_is_taken_when_a_firewall_opens_and_left_when_it_closes(lab, tmp_path):
    internet = lab.network("internet")
    relay_host = lab.host("relay").plug(internet, f"{RELAY_ADDRESS}/24")
    one, two = (lab.host(f"h{i}").plug(internet, f"203.0.113.{i}/24").node(i, **RELAYED) for i in (1, 2))
    one.peers, two.peers, one.init = [two.as_peer], [one.as_peer], True
    start_relay(relay_host, one.cookie, tmp_path)
    firewall(one.on, closed=True)
    for node in (one, two):
        node.start()
    for node in (one, two):
        node.wait_ready(60.0)
    assert path(one, two) == path(two, one) == "relay"
    put(one, "by-the-relay", "1")

    firewall(one.on, closed=False)
    wait_until(lambda: path(one, two) == path(two, one) == "direct", "they meet directly", 60.0)
    put(two, "directly", "2")

    firewall(two.on, closed=True)
    wait_until(lambda: path(one, two) == path(two, one) == "relay", "they are back at the relay", 60.0)
    put(one, "by-the-relay-again", "3")
    holds(two, "by-the-relay-again", "3")


def test_a_newcomer_behind_a_nat_joins_by_a_ticket_through_the_relay(lab, tmp_path):
    internet = lab.network("internet")
    relay_host = lab.host("relay").plug(internet, f"{RELAY_ADDRESS}/24")
    founder, newcomer = (behind_nat(lab, i, internet).node(i, **RELAYED) for i in (1, 2))
    founder.init = True
    start_relay(relay_host, founder.cookie, tmp_path)
    founder.start()
    founder.wait_ready(60.0)
    put(founder, "there-before", "it was")
    newcomer.settings["ASPEN_TICKET"] = founder.request("GET", "/cluster-ticket").json["ticket"]
    newcomer.start()
    newcomer.wait_ready(90.0)
    holds(newcomer, "there-before", "it was")
    assert path(newcomer, founder) == "relay"


def test_two_behind_nats_that_keep_their_ports_meet_at_the_relay_and_go_on_directly(lab, tmp_path):
    """The relay tells each where it sees its datagrams come from, gossip tells the other; both knock."""
    internet = lab.network("internet")
    relay_host = lab.host("relay").plug(internet, f"{RELAY_ADDRESS}/24")
    one, two = (behind_nat(lab, i, internet, random_ports=False).node(i, **RELAYED) for i in (1, 2))
    one.peers, two.peers, one.init = [f"2@{two.identity.z32}"], [f"1@{one.identity.z32}"], True
    start_relay(relay_host, one.cookie, tmp_path)
    for node in (one, two):
        node.start()
    for node in (one, two):
        node.wait_ready(60.0)
    put(one, "by-the-relay-or-not", "1")
    wait_until(lambda: path(one, two) == path(two, one) == "direct", "they meet directly", 90.0)
    put(two, "through-both-nats", "2")
    holds(one, "through-both-nats", "2")


def drops_tcp(node: HostNode, *, dropped: bool) -> None:
    """Whether the node's host drops what comes to its port by TCP, without a word to the sender."""
    if dropped:
        rule = f"tcp dport {node.quic_port} drop"
        table = f"table ip no_tcp {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        node.on.run("nft", "-f", "-", given=table)
    else:
        node.on.run("nft", "delete", "table", "ip", "no_tcp")


def test_writes_go_on_while_tcp_is_blocked_and_use_it_again_afterwards(lab):
    network = lab.network("office")
    nodes = [lab.host(f"h{i}").plug(network, f"10.9.0.{i}/24").node(i, init=i == 1) for i in (1, 2, 3)]
    for node in nodes:
        node.profile = "default"
        node.peers = [other.as_peer for other in nodes if other is not node]
        node.start()
    for node in nodes:
        node.wait_ready(60.0)

    def by_tcp() -> int:
        peers = [peer for node in nodes for peer in node.known_peers().values()]
        return sum(any(each["tcp"] for each in peer["connections"]) for peer in peers)

    wait_until(lambda: by_tcp() == 6, "all reach each other by TCP", 30.0)
    put(nodes[0], "by-tcp", "1")
    before = nodes[0].status()
    for node in nodes:
        drops_tcp(node, dropped=True)
    began_s = time.monotonic()
    put(nodes[0], "by-quic", "2")
    took_s = time.monotonic() - began_s
    after = nodes[0].status()
    print(f"the write after TCP was blocked took {took_s:.2f} s")
    assert took_s < 3.0  # the longest election timeout
    assert before is not None
    assert after is not None
    assert (after["term"], after["leader_id"]) == (before["term"], before["leader_id"])
    # The two followers have nothing to tell each other.
    wait_until(lambda: by_tcp() == 2, "leader and followers don't count on TCP any more", 30.0)
    put(nodes[0], "by-quic-again", "3")
    for node in nodes:
        drops_tcp(node, dropped=False)
    wait_until(lambda: by_tcp() == 6, "all reach each other by TCP again", 60.0)
    holds(nodes[2], "by-quic-again", "3")
