"""What real Apprise delivers, and what is said when it can't."""

import json
import re
from urllib.parse import unquote_plus

import pytest

from aspen.cluster.notifications import worker
from aspen.cluster.notifications.core.messages import compose
from aspen.cluster.notifications.core.policy import Announced, Record, Update
from aspen.cluster.notifications.sender import Job
from tests.cluster.notifications.examples import problem
from tests.support.e2e.ports import free_port

NAME = "<b>x</b> [a](b) *c* @everyone <!channel> <@U1> zone@view\r\nBcc: other@example.com"
MESSAGE = compose(Update([problem(NAME)], [], Record({b"key": None})), NAME)


def deliver(url):
    return worker.run(Job(url, MESSAGE)).failure


def test_names_mention_nobody_and_stay_on_their_line(webhook):
    assert deliver(webhook.url) is None
    text = webhook.messages[0]["message"]
    assert not any(part in text for part in ("@everyone", "<!", "<@", "\nBcc"))
    assert "<b>x</b> [a](b) *c*" in text
    assert "zone@view" in text


def test_names_stay_text_in_mail(mailbox):
    assert deliver(mailbox.url) is deliver(f"{mailbox.url}&format=html") is None
    plain, html = mailbox.messages
    assert mailbox.titles == ["Aspen: 1 new problem"] * 2
    assert "Bcc" not in plain
    assert plain.get_content_type() == "text/plain"
    assert "&lt;b&gt;x" in html.get_body(["html"]).get_content()
    assert "<b>" not in html.get_body(["html"]).get_content()


@pytest.mark.parametrize(
    ("url", "field"), [("json://{}?format=markdown", "message"), ("mmost://{}/token", "text")]
)
def test_names_stay_text_in_markdown(webhook, url, field):
    assert deliver(url.format(webhook.address)) is None
    assert r" \[a\]\(b\) \*c\* " in webhook.messages[0][field]


def test_failures_are_explained_without_the_url(webhook, mailbox):
    webhook.status = 403
    assert deliver(webhook.url) == "the server answered with HTTP status 403"
    assert "STARTTLS" in deliver(mailbox.url.replace("insecure", "starttls"))
    assert deliver(mailbox.url.replace("insecure", "ssl")) == "the TLS handshake failed"
    refused = deliver(f"json://127.0.0.1:{free_port()}")
    assert refused == "the server couldn't be reached (connection refused)"


@pytest.mark.parametrize(
    "url",
    [
        f"https://discord.com/api/webhooks/{'1' * 18}/{'a' * 68}",
        "https://hooks.slack.com/services/T000/B000/XXXX?blocks=yes",
        "tgram://123456789:abcdefg/100",
        "tgram://123456789:abcdefg/100?format=markdown",
        "workflow://teams.test/workflow/signature",
        f"pover://{'u' * 30}@{'t' * 30}",
        "ntfy://ntfy.test/topic",
        "mmost://chat.test/token",
    ],
)
def test_long_message_fits_and_counts_the_rest(requests_sent, url):
    began = [problem(f"new{number}x{'é.' * 100}") for number in range(12)]
    ended = [Announced((), f"old{number}x{'é.' * 100}") for number in range(12)]
    message = compose(Update(began, ended, Record(dict.fromkeys(range(12)))), "ns1")
    assert worker.run(Job(url, message)).failure is None
    (request,) = requests_sent
    is_json = "json" in request.headers["Content-Type"]
    text = str(json.loads(request.body)) if is_json else unquote_plus(request.body)
    assert "Sent by ns1" in text
    for kind, rest in (("new", r"see (\d+) more"), ("old", r"(\d+) other problems")):
        listed = len(set(re.findall(rf"{kind}\d+x", text)))
        assert listed > 0
        assert listed + int(re.search(rest, text)[1]) == 12


def test_url_cannot_read_a_local_file(webhook, tmp_path):
    template = tmp_path / "template.json"
    template.write_text('{"type": "message", "text": "private"}')
    url = f"workflow://{webhook.address}/workflow/signature"
    assert worker.run(Job(url)).failure is None
    assert "can't use this URL" in worker.run(Job(f"{url}?template={template}")).failure
