import pytest

from tests.support.receivers import running_mail_server, running_webhook


@pytest.fixture
def webhook():
    with running_webhook() as server:
        yield server


@pytest.fixture
def mailbox():
    with running_mail_server() as server:
        yield server
