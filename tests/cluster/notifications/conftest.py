import io

import pytest
import requests

from tests.support.receivers import running_mail_server, running_webhook


@pytest.fixture
def webhook():
    with running_webhook() as server:
        yield server


@pytest.fixture
def requests_sent(monkeypatch):
    """Stands in for all hosted services, which accept everything. Nothing leaves the process."""
    sent = []

    def accept(_adapter, request, **_options):
        sent.append(request)
        response = requests.Response()
        response.status_code = 200
        response.raw = io.BytesIO(b"ok" if "slack" in request.url else b'{"ok": true, "requestId": "1"}')
        return response

    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", accept)
    return sent


@pytest.fixture
def mailbox():
    with running_mail_server() as server:
        yield server
