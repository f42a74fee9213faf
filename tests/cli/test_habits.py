"""Tests that the command line accepts the habits of other tools, or names the right command."""

import ast
import re
import shlex
from itertools import product
from pathlib import Path

import pytest
import typer
from structlog.testing import capture_logs

from aspen import build
from aspen.cli.root import app
from aspen.cli.spellings import COMMAND_HINTS, GROUP_VERBS, OPTION_HINTS, SYNONYMS
from aspen.config import setting_types
from aspen.config.sources import convert_value
from aspen.errors import ConfigError
from tests.support.cli.runner import Exit, aspen
from tests.support.real_node import node_in_thread, url_of

pytestmark = pytest.mark.thorough

ROOT = typer.main.get_command(app)


def run(line: str, code: int = 0, says: str = ""):
    return aspen(*shlex.split(line), code=code, says=says)


def commands(command=ROOT, path=()):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from commands(child, (*path, name))


@pytest.fixture(scope="module")
def split_node(tmp_path_factory):
    """A node that has its admin routes at a port of their own."""
    folder = tmp_path_factory.mktemp("node")
    with capture_logs(), node_in_thread(folder, admin_addr="127.0.0.1:0") as running:
        yield running.node


@pytest.fixture
def real_node(split_node, monkeypatch):
    monkeypatch.setenv("ASPEN_ADDR", "{}:{}".format(*split_node.http.admin_address))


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


def test_every_option_with_one_value_refuses_a_second():
    for path, command in commands():
        for parameter in command.params:
            if parameter.param_type_name == "option" and not (parameter.is_flag or parameter.multiple):
                words = [f"{parameter.opts[0]}=1", parameter.opts[-1], "2"]
                aspen(*path, *words, code=Exit.USAGE, says="takes one value")


@pytest.mark.parametrize(
    "line",
    [
        "cluster join t --node-id 1 --node-id 2",
        "--token a kv get k -token=b",
        "dig -p53 a.test --port 54",
        "dig a.test +time=1 +timeout=2",
    ],
)
def test_second_value_is_refused_in_any_spelling(line):
    run(line, Exit.USAGE, "takes one value")


# --- synonyms -----------------------------------------------------------------------------------


def resolved(*words: str) -> str | None:
    """Return the command that the words run, or None if they are refused."""
    result = aspen(*words, "--help", code=None)
    usage = re.match(r"Usage: aspen ([a-z -]+) \[", result.stdout)
    return usage[1] if usage else None


def test_synonyms_work_in_every_group():
    for (path, group), row in product(commands(), SYNONYMS):
        if not hasattr(group, "commands"):
            continue
        own = [name for name in row if name in group.commands]
        if (instead := GROUP_VERBS.get(" ".join([*path, row[0]]))) is not None:
            own = instead.split()[:1]
        expected = " ".join([*path, *own]) if len(own) == 1 else None
        for verb in set(row) - set(group.commands):
            assert resolved(*path, verb) == expected, (path, verb)


def test_a_group_with_a_verb_of_its_own_takes_the_usual_ones():
    usual = {"revoke": "rm", "unset": "rm", "register": "add", "grant": "add", "set": "add", "put": "add"}
    for path, _ in commands():
        if len(path) > 1 and path[-1] in usual and path != ("config", "set"):
            assert resolved(*path[:-1], usual[path[-1]]), path


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("zone ls", "zone list"),
        ("token add", "token create"),
        ("service delete", "service remove"),
        ("config get", "config list"),
        ("pkarr get", "pkarr resolve"),
        ("kv lease timetolive", "kv lease show"),
        *[
            (line, None)
            for line in ("zone revoke", "zone unset", "service verify", "config add", "pkarr add")
        ],
    ],
)
def test_synonym(line, command):
    assert resolved(*line.split()) == command


@pytest.mark.parametrize(
    ("line", "listing", "code"),
    [
        ("view add Inside --network 10.0.0.{}/32", "view list", Exit.FAILED),
        ("forward add Corp.Test. --to 127.0.0.{}:1", "forward list", Exit.FAILED),
        ("grant add user:Ann --read keys:{}", "grant list", Exit.FAILED),
        ("kv add key {}", "kv get key", Exit.COMPARE_FAILED),
    ],
)
@pytest.mark.usefixtures("real_node")
def test_add_replaces_nothing(line, listing, code):
    run(line.format(1))
    before = run(listing).stdout
    run(line.format(2), code)
    assert run(listing).stdout == before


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
        ("service watch web api", "aspen kv watch --service NAME"),
        ("view set internal 10.0.0.0/8", "missing its option: --network or "),
        ("zone defaults ns1.example.org", "missing its option: --ns."),
        ("catalog services", "`aspen service list`"),
        ("put a b", "`aspen kv put KEY VALUE`"),
        ("list-all-zones", "`aspen zone list`"),
        ("zone-ksk-submitted example.com", "`aspen zone ds-seen ZONE`"),
        ("pkarr rm key", "`aspen pkarr delete` or `aspen pkarr remove`"),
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


def texts_in_source():
    """Yield the strings of the package and the lines of the dashboard, with `X` for an inserted value."""
    package = Path(build.__file__).parent
    for file in package.rglob("*.py"):
        tree = ast.parse(file.read_text("utf-8"))
        parts = set()
        for node in ast.walk(tree):
            if isinstance(node, ast.JoinedStr):
                parts.update(node.values)
                yield "".join(part.value if isinstance(part, ast.Constant) else "X" for part in node.values)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in parts:
                yield node.value
    for file in package.rglob("*.js"):
        yield from re.sub(r"\$\{.*?\}", "X", file.read_text("utf-8")).splitlines()


def option_names(command):
    return {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}


def test_all_advice_names_real_commands_and_options():
    pattern = r"""(?:^|[`"]|: |  )(?:sudo )?aspen ([a-z][^`"|;\n]*)"""
    usages = {usage for text in texts_in_source() for usage in re.findall(pattern, text)}
    assert len(usages) > 200
    wrong = []
    for usage in usages:
        command = ROOT
        words = usage.partition(" -- ")[0].replace("\\", "").removeprefix("help ").split()
        while command and words and hasattr(command, "commands") and words[0][0].islower():
            command = command.commands.get(words.pop(0).rstrip(",.:"))
        options = set(re.findall(r"(?<!\S)--[a-z-]+\b(?!X)", " ".join(words))) - {"--help"}
        if command is ROOT.commands["cluster"].commands["join"]:  # It passes its options on.
            command = ROOT.commands["node"].commands["run"]
        if command is None or not options <= option_names(command):
            wrong.append(usage)
    assert wrong == []


def test_every_hint_is_given_for_one_of_its_spellings():
    for spelling, hint in COMMAND_HINTS.items():
        lines = product(*(word.split("|") for word in spelling.split()))
        unknown = (words for words in lines if resolved(*words) in (None, " ".join(words[:-1])))
        assert any(hint in aspen(*words, code=Exit.USAGE).stderr for words in unknown), spelling


def test_hints_for_an_option_name_options_of_their_command():
    for spelling, hints in OPTION_HINTS.items():
        prefixes = set(product(*(word.split("|") for word in spelling.split())))
        below = [command for path, command in commands() if path[: len(spelling.split())] in prefixes]
        options = set().union(*map(option_names, below))
        for hint in hints.values():
            if "`aspen " not in hint:
                assert set(re.findall(r"--[a-z-]+", hint)) <= options, hint


# --- the wrong port -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "line",
    [
        *("kv get k", "kv put k v", "kv incr k", "kv delete k", "kv scan", "kv watch k", "kv lock k -- true"),
        *("zone create a.test --ns ns.test.", "zone export a.test", "zone import a.test - --replace"),
        *("record get a.test A", "service list web", "service watch web", "view delete inside"),
        *(
            "cluster status",
            "cluster ticket",
            "cluster backup file",
            "config set rrl_rate 1",
            "queries watch",
        ),
    ],
)
def test_port_without_admin_routes_says_so(split_node, line):
    run(f"--addr {url_of(split_node)} {line}", Exit.FAILED, "use the node's admin_addr")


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


@pytest.mark.parametrize("name", [name for name in setting_types() if name.endswith(("_secs", "_ms"))])
def test_every_time_setting_takes_a_unit(name):
    number = 120_000 if name.endswith("_ms") else 120
    assert convert_value(name, "2m") == convert_value(name, str(number), is_text=True) == number
    with pytest.raises(ConfigError, match="is not a valid duration"):
        convert_value(name, "soon", is_text=True)


@pytest.mark.usefixtures("real_node")
def test_config_set_takes_a_unit():
    assert run("config set retention_secs 8d").stdout == "set pkarr.retention_secs to 691200\n"
