"""Tests for the JSON and console log formats, and for the redaction of secrets."""

import ast
import json
import logging
from pathlib import Path
from urllib.parse import quote

import hpack
import pytest
import structlog

from aspen.cli.root import app
from aspen.config import SECRET_SETTINGS

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

REDACTED = "[redacted]"


@pytest.fixture
def logged_as(monkeypatch, capsys, closed):
    """Return a function that configures logging with the given settings and returns a logger.

    It does so by starting a node, which then fails because its port is in use.
    """

    def logger(**settings: str):
        for name, value in ({"node_id": "1", "cookie": "cookie of the tests"} | settings).items():
            monkeypatch.setenv(f"ASPEN_{name.upper()}", value)
        options = f"--data-dir data --host 127.0.0.1 --http-addr {closed} --dns-port 0 --quic-port 0"
        with pytest.raises(SystemExit):
            app(["node", "run", "--disable-mdns", "--workers", "0", *options.split()])
        assert "node_failed" in capsys.readouterr().err
        return structlog.get_logger("aspen.node")

    return logger


@pytest.fixture
def events(capsys):
    return lambda: [json.loads(line) for line in capsys.readouterr().err.splitlines()]


def test_json_format_includes_standard_library_logs(logged_as, events):
    logged_as().info("node_started", node_id=3)
    logging.getLogger("aiohttp.server").error("it %s", "broke", extra={"token": "abc"})
    logging.getLogger("aiohttp.access").info("not worth a line")
    own, other = events()
    assert (own["event"], own["node_id"], own["level"]) == ("node_started", 3, "info")
    assert (own["logger"], own["timestamp"][-1]) == ("aspen.node", "Z")
    assert (other["event"], other["logger"], other["token"]) == ("it broke", "aiohttp.server", REDACTED)


def test_http2_headers_are_not_logged_even_at_the_debug_level(logged_as, events):
    logged_as(log_level="debug")
    hpack.Decoder().decode(hpack.Encoder().encode({":path": "/pkarr/fleet.secret/key"}))
    assert events() == []


def test_console_format_respects_the_log_level(logged_as, capsys):
    log = logged_as(log_format="console", log_level="warning")
    log.info("quiet")
    log.warning("loud", node_id=3)
    (line,) = capsys.readouterr().err.splitlines()
    assert {"loud", "node_id=3"} <= set(line.split())


def test_secret_field_names_are_redacted(logged_as, events):
    secret = ["cookie", "adminToken", "X-Api-Token", "SECRET_KEY", "tsig_key", "password"]
    secret += [path.rpartition(".")[2] for path in SECRET_SETTINGS]
    others = ["key", "tokens_per_minute", "node_id", "cookies_seen", "endpoint_id"]
    logged_as().info("a", **dict.fromkeys(secret + others, "x"))
    assert {name for name, value in events()[0].items() if value == REDACTED} == set(secret)


def test_values_after_secret_names_are_redacted_but_prose_is_not(logged_as, events):
    log = logged_as()
    for text in (
        *("token: hunter22", "token: hunter22 for node 2", "token: hunter,and more", "secret:hunter"),
        *('body {"token": "hunter22 and more"}', "{'secret_key': 'hunter and more'}"),
        *("Cookie: hunter22=abc; b=c", "password=hunter and more", "Authorization: Bearer hunter of more"),
    ):
        log.info(text)
        assert "hunter" not in events()[0]["event"]
    for text in (
        *("/run/admin_token: No such file or directory", "/etc/cookie: Permission denied"),
        *("cookie: it is empty", "token: can't read /etc/token", "a bearer token is required"),
        "without a token: root, the node's user",
    ):
        log.info(text)
        assert events()[0]["event"] == text


def test_configured_secrets_are_redacted_anywhere(logged_as, events):
    secrets = {"admin_token": "a-correct-horse-is", "admin_token_accepted": "a-correct-horse-is-a-battery"}
    log = logged_as(ticket="node", **secrets)  # a secret this short could be an ordinary word
    log.info("a", said={"node": ["found a-correct-horse-is-a-battery on the node"], "token": "cookie: x"})
    assert events()[0]["said"] == {"node": [f"found {REDACTED} on the node"], "token": REDACTED}


@pytest.mark.parametrize("secret", ['it\'s "my" c:\\pass wörd', "tab\there/and+there"])
def test_escaped_secrets_are_redacted(logged_as, events, secret):
    log = logged_as(cookie=secret)
    for written in (repr(secret), json.dumps(secret), quote(secret, safe=""), repr(secret.encode())):
        log.info("a", error=ValueError(f"not good: {written}"))
    log.info("b", by_name={secret: 1})
    log.error("broken", exc_info=ValueError({"given": secret}))
    output = events()
    assert all(event["error"] for event in output[:4])
    assert [str(event).count(REDACTED) for event in output] == [1] * 6


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_no_secret_is_logged(logged_as, capsys, log_format):
    log = logged_as(log_format=log_format)
    log.info("a", cookie="hunter22", nested={"admin_token": "hunter22", "list": [{"secret_key": "hunter22"}]})
    log.info("b", header="Authorization: Bearer hunter22", url="http://x/?token=hunter22&a=1")
    log.info("cookie=hunter22", error=ValueError("bad cookie: 'hunter22'"), raw=b"hunter22")
    try:
        raise ValueError("token=hunter22")
    except ValueError:
        log.exception("broken")
    log.info("c", deep=json.loads('{"x":' * 20 + '{"cookie": "hunter22"}' + "}" * 20))
    output = capsys.readouterr().err
    assert "hunter22" not in output
    assert "broken" in output


def test_no_field_of_an_event_is_overwritten_or_redacted(logged_as, events):
    names = set()
    for file in (Path(__file__).parents[3] / "aspen").rglob("*.py"):
        source = file.read_text("utf-8")
        if "structlog" in source:
            for node in ast.walk(ast.parse(source)):
                match node:
                    case ast.Call(ast.Attribute(_, "debug" | "info" | "warning" | "error" | "exception")):
                        names.update(keyword.arg for keyword in node.keywords)
    fields = dict.fromkeys(names - {None, "exc_info"}, "kept")
    assert "feature_level" in fields
    logged_as(log_format="json").info("all_fields", **fields)
    [event] = events()
    assert {name: event.get(name) for name in fields} == fields
