"""Tests that the command line accepts the habits of other tools, or names the right command."""

import re
import shlex

import pytest
import typer

from aspen.cli.main import app
from tests.cli.spellings import all_hints
from tests.support.cli.runner import Exit, aspen

ROOT = typer.main.get_command(app)


def run(line: str, code: int = 0, says: str = ""):
    return aspen(*shlex.split(line), code=code, says=says)


def commands(command=ROOT, path=()):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from commands(child, (*path, name))


# --- help and options ---------------------------------------------------------------------------


@pytest.mark.parametrize("group", ["", "zone", "cluster"])
def test_long_help_lists_each_command_once_under_a_task(group):
    text = run(f"{group} --help").stdout.partition("Options:")[2].partition("Exit codes")[0]
    assert "commands:" not in text.lower()
    expected = (ROOT.commands[group] if group else ROOT).commands
    assert sorted(re.findall(r"^  ([a-z][a-z-]*)  ", text, re.M)) == sorted(expected)


def test_every_command_takes_h():
    for path, _ in commands():
        assert aspen(*path, "-h").stdout.startswith(" ".join(["Usage: aspen", *path])), path


@pytest.mark.parametrize(
    ("line", "same_as"),
    [
        ("help", "--help"),
        ("help zone", "zone --help"),
        ("help zone key add", "zone key add --help"),
        ("zone help create", "zone create --help"),
        ("help kv lock name -- false", "kv lock --help"),
        ("help kv put -- key", "kv put --help"),
        ("zone create -help", "zone create --help"),
    ],
)
def test_help_command(line, same_as):
    assert run(line).stdout == run(same_as).stdout


@pytest.mark.parametrize(
    "line",
    [
        "--addr {url} kv get k",
        "--addr={url} --token secret kv get k",
        "kv --addr {url} get k",
        "-addr {url} kv get -consistency=stale k",
        "kv get -addr={url} -- k",
    ],
)
def test_option_spellings_and_positions(fake_node, line):
    fake_node.kv[b"k"] = b"value"
    assert run(line.format(url=fake_node.url)).stdout == "value\n"


def test_json_may_precede_the_command(fake_node):
    assert run(f"--json --addr {fake_node.url} cluster status").stdout.startswith("{")


@pytest.mark.parametrize("value", ["-h", "-json", "--addr", "help"])
def test_words_after_two_dashes_are_values(fake_node, value):
    run(f"--addr {fake_node.url} kv put -- k {value}")
    assert fake_node.kv[b"k"] == value.encode()


def test_option_value_may_look_like_an_option(fake_node):
    fake_node.kv[b"k"] = b"value"
    assert run(f"kv get k --addr {fake_node.url} --token -h").stdout == "value\n"


# --- hints --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("status", "`aspen cluster status`"),
        ("cluster members", "`aspen cluster status`"),
        ("member list -w table", "`aspen cluster status`"),
        ("member remove 8e9e05c52164694d", "`aspen cluster remove NODE`"),
        ("operator raft remove-peer -id=2", "`aspen cluster remove NODE`"),
        ("--addr localhost:1 endpoint health", "`aspen health`"),
        ("snapshot save a.db", "`aspen cluster backup FILE`"),
        ("cluster snapshot save a.db", "`aspen cluster backup FILE`"),
        ("snapshot restore a.db", "`aspen cluster restore FILE`"),
        ("help backup", "`aspen cluster backup FILE`"),
        ("service deregister web", "`aspen service remove NAME ID`"),
        ("service watch web -- ./reload.sh", "--json | while read"),
        ("view set internal 10.0.0.0/8", "missing its option: --network or "),
        ("zone defaults ns1.example.org", "missing its option: --ns."),
        ("catalog services", "`aspen service list`"),
        ("put a b", "`aspen kv put KEY VALUE`"),
        ("list-all-zones", "`aspen zone list`"),
        ("zone-ksk-submitted example.com", "`aspen zone ds-seen ZONE`"),
        ("zone rm example.com", "`aspen zone delete`"),
        ("token ls", "`aspen token list`"),
        ("rollover", "`aspen zone rollover`"),
        ("zone frobnicate", "The commands are: create, "),
        ("--endpoints=localhost:2379 get a", "--addr"),
        ("cluster status -http-addr=localhost:8500", "--addr"),
        ("cluster status -w json", "--json"),
        ("service list -format=json", "--json"),
        ("service list -stale", "--consistency stale"),
        ("node run -bootstrap-expect 3", "--auto-cluster"),
        ("--consistency stale zone list", "may come before the command"),
        ("zone lsit", "Did you mean 'list'?"),
        ("clustre status", "Did you mean 'cluster'?"),
        ("zone list --jsno", "Did you mean '--json'?"),
    ],
)
def test_hint(line, hint):
    run(line, Exit.USAGE, hint)


@pytest.mark.parametrize("line", ["service deregister", "record unset", "zone unpromote", "cluster demote"])
def test_opposite_is_not_suggested(line):
    assert "Did you mean" not in run(line, Exit.USAGE).stderr


def test_hint_names_only_an_option_that_the_command_has():
    assert "--json" not in run("dev --format json", Exit.USAGE).stderr


def test_hints_name_real_commands_and_options():
    for usage in re.findall(r"`aspen ([^`]+)`", " ".join(all_hints())):
        command = ROOT
        words = usage.split()
        while words and hasattr(command, "commands") and not words[0].startswith("-"):
            command = command.commands[words.pop(0)]
        options = {name for parameter in command.params for name in parameter.opts}
        assert {word for word in words if re.match("--[a-z]", word)} <= {*options, "--help"}, usage


# --- durations ----------------------------------------------------------------------------------


def parsed(line: str, name: str):
    """Return the value of a parameter, without running the command."""
    command = ROOT
    words = line.split()
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    return command.make_context("aspen", words).params[name]


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("cluster check --timeout 1.5", "timeout", 1.5),
        ("cluster check --timeout 500ms", "timeout", 0.5),
        ("cluster check --timeout 1m10s", "timeout", 70),
        ("cluster ticket --ttl 1.1h", "ttl", 3_960),
        ("record set a A 192.0.2.1 --ttl 1W2D", "ttl", 777_600),
        ("node run --heartbeat-interval-ms 250", "heartbeat_interval_ms", 250),
        ("node run --heartbeat-interval-ms 1.5s", "heartbeat_interval_ms", 1_500),
        ("token create a --days 30", "days", 30),
        ("token create a --days 12h", "days", 0.5),
        ("zone secure a --zsk-lifetime 13w", "zsk_lifetime", 91),
    ],
)
def test_duration(line, name, value):
    assert parsed(line, name) == value


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        *[(text, "is not a valid duration") for text in ("soon", "", "5x", "s", "1h30", "nan", "inf", "1 h")],
        ("-5s", "less than the minimum of 0"),
        ("2d", "more than the maximum of 1d"),
        ("1500ms", "not a whole number of seconds"),
    ],
)
def test_invalid_duration(text, problem):
    aspen("service", "register", "web", "--address=::1", f"--dns-ttl={text}", code=Exit.USAGE, says=problem)


def test_every_time_option_takes_a_unit():
    is_time = re.compile(r"(^|_)(ttl|timeout|interval|lifetime|wait|seconds|secs|ms|days)($|_)").search
    for path, command in commands():
        for parameter in command.params:
            if is_time(parameter.name) and not getattr(parameter, "is_flag", False):
                is_option = parameter.param_type_name == "option"
                words = [f"{parameter.opts[0]}=soon"] if is_option else ["soon"]
                aspen(*path, *words, code=Exit.USAGE, says="is not a valid duration")
