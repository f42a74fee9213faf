"""Whether a message has arrived, as the worker judges it with real Apprise."""

import socket
import threading

import pytest

from aspen.cluster.notifications import worker
from aspen.cluster.notifications.core.messages import Message, compose_test
from aspen.cluster.notifications.sender import Job, Sender
from tests.support.e2e.ports import free_port
from tests.support.programs import needs
from tests.support.real_node import set_limit
from tests.support.receivers import GONE, HOST, SECRET, PrivateCa, running_webhook

MESSAGE = compose_test("ns1")


@pytest.fixture(autouse=True)
def _await_abandoned_deliveries():
    """A delivery that hung ends with its server, and its log would count towards the next test's."""
    earlier = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - earlier:
        if thread.name == "delivery":
            thread.join()


def deliver(url):
    outcome = worker.run(Job(url, MESSAGE))
    return outcome.failure and (outcome.reach, outcome.failure)


def test_refused_recipient_does_not_hide_the_others(mailbox):
    reason = "the mail server refused the recipient"
    assert deliver(mailbox.url.replace(f"{SECRET}@example.com", GONE)) == ("nobody", reason)
    partial = ("some", f"only some recipients got the message: {reason}")
    assert deliver(mailbox.url.replace("to=", f"to={GONE},")) == partial
    assert deliver(f"{mailbox.url}&cc={GONE}") == partial
    assert len(mailbox.messages) == 2


@pytest.mark.parametrize(("status", "reach"), [(403, "nobody"), (503, "nobody"), (504, "unknown")])
def test_status_tells_whether_the_message_may_have_arrived(webhook, status, reach):
    webhook.status = status
    assert deliver(webhook.url) == (reach, f"the server answered with HTTP status {status}")


@pytest.mark.parametrize("limit", ["NOTIFICATION_RESPONSE_MS", "NOTIFICATION_DELIVERY_MS"])
def test_silence_leaves_the_outcome_unknown_once_the_message_is_sent(monkeypatch, limit):
    set_limit(monkeypatch, limit, 1_000)
    with socket.create_server((HOST, 0)) as silent:
        url = f"json://{HOST}:{silent.getsockname()[1]}"
        assert deliver(url) == ("unknown", "the server didn't answer in time")


def test_message_reaches_nobody_without_a_connection(monkeypatch):
    assert deliver(f"json://{HOST}:{free_port()}")[0] == "nobody"
    monkeypatch.setattr("aspen.cluster.notifications.worker.NOTIFICATION_DELIVERY_MS", 1_000)
    with socket.create_server((HOST, 0)) as silent:
        url = f"mailto://{HOST}:{silent.getsockname()[1]}?from=aspen@example.com"
        assert deliver(url) == ("nobody", "the server didn't answer in time")


def test_query_with_hyphens_reaches_the_webhook(webhook):
    assert deliver(f"{webhook.url}?-sig=abc") is None
    assert webhook.paths == [f"/{SECRET}?sig=abc"]


@pytest.mark.slow
async def test_redirect_that_loses_the_message_is_a_failure(webhook):
    webhook.status = 301
    assert "301" in (await Sender().run(Job(webhook.url, MESSAGE))).failure
    for word in ("yes", "True"):
        assert (await Sender().run(Job(f"{webhook.url}?redirect={word}", MESSAGE))).failure is None
    webhook.status = 308
    assert (await Sender().run(Job(webhook.url, MESSAGE))).failure is None
    assert len(webhook.messages) == 1


def test_stored_option_cannot_hide_a_failure(webhook):
    webhook.status = 403
    assert "403" in deliver(f"{webhook.url}?optional=yes")[1]


@pytest.mark.parametrize("url", ["jira://key", "opsgenie://key"])
@pytest.mark.parametrize("kind", ["info", "success"])
def test_pager_gets_tests_and_recoveries(requests_sent, url, kind):
    assert worker.run(Job(url, Message(kind, "title", "body"))).failure is None
    assert len(requests_sent) == 1


@pytest.mark.slow
@needs("openssl")
@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"])
async def test_private_ca_is_trusted_once_it_is_named(tmp_path, monkeypatch, variable):
    for name in ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    ca = PrivateCa(tmp_path)
    with running_webhook(ca) as webhook:
        assert deliver(webhook.url) == ("nobody", "the server's certificate isn't trusted")
        monkeypatch.setenv(variable, str(ca.file))
        assert (await Sender().run(Job(webhook.url, MESSAGE))).failure is None
