"""Logs: JSON for programs, lines for people, secrets for nobody."""

import io
import json
import logging
from urllib.parse import quote

import pytest
import structlog

from aspen import logs
from aspen.config import SECRET_SETTINGS, LogFormat, LogLevel


@pytest.fixture(autouse=True)
def _restored_logging(monkeypatch):
    monkeypatch.setattr(logs, "_known", set())
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.captureWarnings(False)
    structlog.reset_defaults()


def configured(log_format: LogFormat = LogFormat.JSON, level: LogLevel = LogLevel.INFO):
    """A logger, and what it writes to."""
    logs.configure(log_format, level, stream := io.StringIO())
    return structlog.get_logger("aspen.node"), stream


def events(stream: io.StringIO) -> list[dict]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_json_when_not_on_a_terminal_also_of_the_standard_library():
    log, stream = configured(LogFormat.AUTO)
    log.info("node started", node_id=3)
    logging.getLogger("aiohttp.server").error("it %s", "broke", extra={"token": "abc"})
    logging.getLogger("aiohttp.access").info("not worth a line")
    own, other = events(stream)
    assert (own["event"], own["node_id"], own["level"]) == ("node started", 3, "info")
    assert (own["logger"], own["timestamp"][-1]) == ("aspen.node", "Z")
    assert (other["event"], other["logger"], other["token"]) == ("it broke", "aiohttp.server", logs.REDACTED)


def test_lines_for_people_from_a_level_on():
    log, stream = configured(LogFormat.CONSOLE, LogLevel.WARNING)
    log.info("quiet")
    log.warning("loud", node_id=3)
    (line,) = stream.getvalue().splitlines()
    assert {"loud", "node_id=3"} <= set(line.split())


def test_which_names_are_those_of_secrets():
    secret = ["cookie", "adminToken", "X-Api-Token", "SECRET_KEY", "tsig_key", "password"]
    secret += [path.rpartition(".")[2] for path in SECRET_SETTINGS]
    others = ["key", "tokens_per_minute", "node_id", "cookies_seen", "endpoint_id"]
    assert [name for name in secret + others if logs.is_secret_name(name)] == secret


def test_what_follows_the_name_of_a_secret_is_one_unless_it_is_a_sentence():
    for text in (
        *("token: hunter22", "token: hunter22 for node 2", "token: hunter,and more", "secret:hunter"),
        *('body {"token": "hunter22 and more"}', "{'secret_key': 'hunter and more'}"),
        *("Cookie: hunter22=abc; b=c", "password=hunter and more", "Authorization: Bearer hunter of more"),
    ):
        assert "hunter" not in logs.redact(text)
    for text in (
        *("/run/admin_token: No such file or directory", "/etc/cookie: Permission denied"),
        *("cookie: it is empty", "token: can't read /etc/token", "a bearer token is required"),
        "without a token: root, the node's user",
    ):
        assert logs.redact(text) == text


def test_the_secrets_of_this_node_are_not_shown_wherever_they_stand():
    logs.never_show(["correct horse", "correct horse battery", "node"])
    said = {"node": ["found correct horse battery on the node"], "token": "cookie: correct horse"}
    assert logs.redact(said) == {"node": [f"found {logs.REDACTED} on the node"], "token": logs.REDACTED}


@pytest.mark.parametrize("secret", ['it\'s "my" c:\\pass wörd', "tab\there/and+there"])
def test_the_secrets_of_this_node_are_not_shown_as_others_write_them(secret):
    logs.never_show([secret])
    log, stream = configured()
    for written in (repr(secret), json.dumps(secret), quote(secret, safe=""), repr(secret.encode())):
        log.info("a", error=ValueError(f"not good: {written}"))
    log.info("b", by_name={secret: 1})
    log.error("broken", exc_info=ValueError({"given": secret}))
    assert all(event["error"] for event in events(stream)[:4])
    assert [str(event).count(logs.REDACTED) for event in events(stream)] == [1] * 6


@pytest.mark.parametrize("log_format", [LogFormat.JSON, LogFormat.CONSOLE])
def test_no_secret_gets_out(log_format):
    log, stream = configured(log_format)
    log.info("a", cookie="hunter22", nested={"admin_token": "hunter22", "list": [{"secret_key": "hunter22"}]})
    log.info("b", header="Authorization: Bearer hunter22", url="http://x/?token=hunter22&a=1")
    log.info("cookie=hunter22", error=ValueError("bad cookie: 'hunter22'"), raw=b"hunter22")
    try:
        raise ValueError("token=hunter22")
    except ValueError:
        log.exception("broken")
    log.info("c", deep=json.loads('{"x":' * 20 + '{"cookie": "hunter22"}' + "}" * 20))
    assert "hunter22" not in stream.getvalue()
    assert "broken" in stream.getvalue()
