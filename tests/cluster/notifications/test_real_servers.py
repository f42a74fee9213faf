"""A node process reports to ntfy and to a mail server with STARTTLS, both under a private CA."""

import json
import ssl
import subprocess
import urllib.request
from contextlib import suppress

import pytest

from aspen.cluster.notifications import worker
from aspen.cluster.notifications.core.messages import compose
from aspen.cluster.notifications.core.policy import Record, Update
from aspen.cluster.notifications.sender import Job
from tests.cluster.notifications.examples import problem
from tests.support.e2e.cluster import Cluster, started
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import end_with_parent
from tests.support.programs import needs, program
from tests.support.receivers import GONE, HOST, SECRET, PrivateCa, running_mail_server
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    needs("ntfy", "openssl"),
]


class Ntfy:
    """Anybody may use the topic `dns`, and nobody any other."""

    def __init__(self, folder, ca):
        self.address = f"{HOST}:{free_port()}"
        self.url = f"ntfys://{self.address}/dns"
        self._context = ssl.create_default_context(cafile=ca.file)
        self.command = [program("ntfy"), "serve", "--listen-http=", f"--listen-https={self.address}"]
        self.command += [f"--cert-file={ca.certificate}", f"--key-file={ca.key}"]
        self.command += [f"--auth-file={folder}/users.db", "--auth-default-access=deny-all"]
        self.command += ["--auth-access=*:dns:rw", f"--visitor-request-limit-exempt-hosts={HOST}"]

    def get(self, path):
        with (
            suppress(OSError),
            urllib.request.urlopen(f"https://{self.address}/{path}", context=self._context) as reply,
        ):
            return reply.read()
        return b""

    @property
    def messages(self):
        return [json.loads(line) for line in self.get("dns/json?poll=1").splitlines()]

    @property
    def titles(self):
        return [message["title"] for message in self.messages]


@pytest.fixture
def ca(tmp_path):
    return PrivateCa(tmp_path)


@pytest.fixture
def ntfy(tmp_path, ca):
    server = Ntfy(tmp_path, ca)
    with subprocess.Popen(server.command, preexec_fn=end_with_parent) as process:
        try:
            wait_until(lambda: server.get("v1/health"), "ntfy runs")
            yield server
        finally:
            process.kill()


def test_alarm_and_recovery_arrive_once(tmp_path, ca, ntfy):
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster
    node.settings |= {"SSL_CERT_FILE": str(ca.file), "REQUESTS_CA_BUNDLE": ""}

    def register(passing):
        instance = json.dumps({"addresses": ["192.0.2.1"], "passing": passing}).encode()
        assert node.request("PUT", "/v1/services/web/a?ttl_ms=600000", instance).status == 200

    with running_mail_server(ca) as mailbox, started(cluster):
        node.cli_json("notifications", "add", ntfy.url)
        node.cli_json("notifications", "add", f"{mailbox.url},{GONE}")
        register(passing=False)
        wait_until(lambda: ntfy.titles and mailbox.titles, "the alarms", 150)
        register(passing=True)

        def is_resolved():
            return all("resolved" in each.titles[-1] for each in (ntfy, mailbox))

        wait_until(is_resolved, "the recoveries", 240)
        assert mailbox.titles == ["Aspen: 1 new problem", "Aspen: 1 problem resolved"]
        texts = "".join(message["message"] for message in ntfy.messages)
        assert texts.count("Critical: ") == texts.count("Resolved: ") == 1
        assert "e-mail doesn't receive notifications" in texts
        assert SECRET not in node.log()


def test_ntfy_takes_a_large_incident_and_explains_a_refusal(ca, ntfy, monkeypatch):
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(ca.file))
    began = [problem(f"{number}{'🌲' * 300}") for number in range(12)]
    message = compose(Update(began, [], Record(dict.fromkeys(range(12)))), "ns1")
    assert worker.run(Job(ntfy.url, message)).failure is None
    assert ntfy.messages[0]["message"].endswith("to see 9 more.\n\nSent by ns1.")
    assert "HTTP status 403" in worker.run(Job(f"{ntfy.url}-private", message)).failure
    assert worker.run(Job(f"{ntfy.url}/private", message)).reach == "some"
