"""Three node processes report to a mail server and a webhook, with the real delays."""

import time

import pytest

from aspen.cluster.notifications.core.policy import NOTIFICATION_LASTING_MS
from aspen.node.notifications import NOTIFICATION_POLL_MS
from tests.support.e2e.cluster import running
from tests.support.receivers import SECRET
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.timeout(900)]

INCIDENT = ["Aspen: 1 new problem", "Aspen: 1 problem resolved"]
DELAY_S = (NOTIFICATION_LASTING_MS + 3 * NOTIFICATION_POLL_MS) / 1_000
"""Any message that is due has arrived after this long."""


@pytest.fixture
def nodes(tmp_path, mailbox, webhook):
    with running(tmp_path, 3) as cluster:
        for receiver in (mailbox, webhook):
            cluster.followers()[0].cli_json("notifications", "add", receiver.url)
        yield cluster
        assert not any(SECRET in node.log() for node in cluster)


@pytest.fixture
def expect(mailbox, webhook):
    def expect(titles):
        wait_until(
            lambda: min(len(mailbox.titles), len(webhook.titles)) >= len(titles), timeout_s=2 * DELAY_S
        )
        assert mailbox.titles == webhook.titles == titles, webhook.messages

    return expect


def test_lost_leader_is_reported_once_across_another_change_of_leader(nodes, expect, webhook):
    nodes.leader().kill()
    expect(INCIDENT[:1])
    assert "unreachable" in webhook.messages[0]["message"]
    (successor,) = nodes.followers()
    nodes.leader().cli_json("cluster", "transfer-leader", str(successor.node_id))
    time.sleep(DELAY_S)
    expect(INCIDENT[:1])
    nodes.restore()
    expect(INCIDENT)


def test_rolling_restart_sends_nothing(nodes, expect):
    for node in nodes:
        node.stop()
        time.sleep(NOTIFICATION_LASTING_MS / 2_000)  # The machine reboots.
        nodes.restore()
    time.sleep(DELAY_S)
    expect([])


def test_last_node_reports_the_lost_quorum(nodes, expect, webhook):
    for node in (nodes.leader(), nodes.followers()[0]):
        node.kill()
    expect(INCIDENT[:1])
    assert "quorum" in webhook.messages[0]["message"]
    nodes.restore()
    expect(INCIDENT)
