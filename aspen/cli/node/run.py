"""`aspen node`: `run` (also `aspen-node`) runs one node in this process, `compact` shrinks its store."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from aspen.cli.command import Group, option
from aspen.cli.common import DataDir, Output
from aspen.cli.failures import EXIT_CODES, Exit, exit_code
from aspen.errors import (
    AspenError,
    ConfigError,
    DuplicateNodeError,
    InvariantViolation,
    JoinError,
    RemovedError,
    StorageSetBack,
)
from aspen.limits import ADDRESS_PATIENCE_MS, SERVICE_PATIENCE_MS, STEP_ASIDE_MS

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Event

    from aspen.base.systemd import GivenSockets, Manager
    from aspen.cluster.early_start import Groundwork
    from aspen.config import ClusterBootstrapConfig
    from aspen.config.sources import LoadedConfig
    from aspen.node import Node

app = Group("Run a node, or make its store smaller.")

PID_FILE: Final = "node.pid"
PARENT_VARIABLE: Final = "ASPEN_DEV_PARENT"
"""Set by `aspen dev`: the node ends when standard input does, because then the parent has ended."""


# No `envvar` here: the environment ranks below the TOML file, and `load_config` reads it.
# Types and defaults don't come from `aspen.config`: `aspen --help` would have to wait for its import.
@app.command(epilog=f"{EXIT_CODES[:-1]}, 7 this node can't continue as a member.")
def run(
    config: Annotated[Path | None, option("FILE", "TOML file of settings.")] = None,
    node_id: Annotated[int | None, option(help="Id of this node in the cluster, from 1.")] = None,
    data_dir: Annotated[Path | None, option("DIR", "Directory for the node's data.")] = None,
    host: Annotated[
        str | None, option(help="Address that DNS and QUIC bind. [DNS: 127.0.0.1, QUIC: all]")
    ] = None,
    cluster_secret: Annotated[
        str | None, option(help="The cluster secret. ASPEN_CLUSTER_SECRET keeps it out of the process list.")
    ] = None,
    cluster_secret_file: Annotated[
        Path | None,
        option("FILE", "File with the cluster secret. Further lines are secrets that are accepted too."),
    ] = None,
    # Old names of settings, which `load_config` merges with the current ones.
    cookie: Annotated[str | None, option(hidden=True)] = None,
    cookie_file: Annotated[Path | None, option(hidden=True)] = None,
    dns_port: Annotated[int | None, option(help="DNS port, UDP and TCP. [5300]")] = None,
    http_addr: Annotated[
        str | None, option("HOST:PORT", "Address of the HTTP listener. [127.0.0.1:8080]")
    ] = None,
    admin_addr: Annotated[
        str | None, option("HOST:PORT", "Address of a separate listener for the admin routes.")
    ] = None,
    admin_token: Annotated[
        str | None,
        option(help="Bearer token of the admin routes. ASPEN_ADMIN_TOKEN keeps it out of the process list."),
    ] = None,
    admin_token_file: Annotated[
        Path | None,
        option("FILE", "File with the admin token. Further lines are tokens that are accepted too."),
    ] = None,
    quic_port: Annotated[int | None, option(help="UDP port for connections between nodes. [7300]")] = None,
    peers: Annotated[
        list[str] | None,
        option("ID@ENDPOINT[@HOST:PORT]", "Another member. Repeatable, or separated by commas."),
    ] = None,
    ticket: Annotated[
        str | None,
        option(help="Join the cluster of this ticket. ASPEN_TICKET keeps it out of the process list."),
    ] = None,
    learner: Annotated[bool, option("--learner", "Join without a vote, as a read replica.")] = False,
    auto_cluster: Annotated[
        int | None,
        option("NODES", "Found a cluster of this many nodes, as soon as they have found each other."),
    ] = None,
    replace_after_secs: Annotated[
        int | None, option("SECONDS", "Replace voters that are silent for so long. Needs --auto-cluster.")
    ] = None,
    show_joining: Annotated[bool, option("--show-joining", hidden=True)] = False,
    init: Annotated[
        bool, option("--init", "Found a cluster of this node and its peers, unless it is a member already.")
    ] = False,
    profile: Annotated[str | None, option("default|lan", "Timings; lan is for a fast network.")] = None,
    heartbeat_interval_ms: Annotated[
        int | None, option(help="Time between the leader's heartbeats. [500]")
    ] = None,
    election_timeout_min_ms: Annotated[
        int | None, option(help="Shortest time without a heartbeat before an election. [1500]")
    ] = None,
    election_timeout_max_ms: Annotated[
        int | None, option(help="Longest time without a heartbeat before an election. [3000]")
    ] = None,
    origin: Annotated[
        list[str] | None,
        option("NAME", "Domain under which the names of keys are answered. Repeatable. [aspen.test]"),
    ] = None,
    workers: Annotated[
        int | None, option(help="UDP worker processes; with 0 the node's own process answers. [1]")
    ] = None,
    relay_url: Annotated[
        str | None, option("URL", "Relay to use when nodes can't reach each other directly.")
    ] = None,
    enable_dns_discovery: Annotated[
        bool, option("--enable-dns-discovery", "Ask a DNS server for the addresses of other nodes.")
    ] = False,
    dns_discovery_url: Annotated[
        str | None,
        option("URL", "That server: dns://host:port or https://host/dns-query. [https://dns.iroh.link]"),
    ] = None,
    enable_pkarr: Annotated[
        bool,
        option("--enable-pkarr", "Publish this node's address by pkarr, and look up those of other nodes."),
    ] = False,
    pkarr_relay_url: Annotated[str | None, option("URL", "The pkarr relay for this.")] = None,
    disable_mdns: Annotated[bool, option("--disable-mdns", "Don't use multicast DNS.")] = False,
    disable_gossip: Annotated[bool, option("--disable-gossip", "Don't use gossip.")] = False,
    log_format: Annotated[str | None, option("auto|console|json", "Format of the log. [auto]")] = None,
    log_level: Annotated[str | None, option("debug|info|warning|error", "Level of the log. [info]")] = None,
) -> None:
    """Run one node until Ctrl-C.

    Settings also come from ASPEN_* variables and the TOML file. Flags replace the values of the file, and the
    file those of the variables.
    """
    run_node(config, flags_of(locals()), show_joining=show_joining)


def flags_of(given: Mapping[str, Any]) -> dict[str, Any]:
    """Setting → value, from the options of `run` that were given."""
    from aspen.config.sources import option_settings

    settings = option_settings()
    flags: dict[str, Any] = {}
    for name, value in given.items():
        if isinstance(value, list | tuple):
            value = ",".join(value) or None
        if name in settings and value is not None and value is not False:
            value = str(value) if isinstance(value, Path) else value
            flags[settings[name]] = False if name.startswith("disable_") else value
    return flags


def run_node(config_file: Path | None, flags: dict[str, Any], *, show_joining: bool = False) -> None:
    """Load the configuration and run the node until it is asked to stop.

    With `show_joining`, standard output shows the progress of a node that joins, and the log has only
    warnings.
    """
    from aspen.config.security import apply_security_defaults, security_report
    from aspen.config.sources import NODE_DEFAULTS, load_config
    from aspen.telemetry import logs

    defaults = {**NODE_DEFAULTS, **({"log_level": "warning"} if show_joining else {})}

    def load() -> LoadedConfig:
        loaded = load_config(config_file=config_file, environment=os.environ, flags=flags, defaults=defaults)
        logs.never_show(_secrets(loaded.config))
        return loaded

    loaded = load()
    fresh = not loaded.config.data_path.exists()
    warnings = [*loaded.validate(), *apply_security_defaults(loaded.config).values()]
    if show_joining and fresh:  # a previous process of this node may still be ending
        _check_ports(loaded.config)
    logs.configure(loaded.config.log_format, loaded.config.log_level)

    import structlog

    structlog.contextvars.bind_contextvars(node=loaded.config.node_id)
    log = structlog.get_logger("aspen.cli")
    for text in warnings:
        log.warning("configuration", says=text)
    log.info("security", **security_report(loaded.config, loaded.origin))

    import asyncio

    import uvloop

    from aspen.telemetry.descriptors import raise_file_limit

    raise_file_limit()
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            again = runner.run(_serve(loaded.config, lambda: load().config, show_joining))
    except Exception as error:
        if isinstance(error, InvariantViolation) or not isinstance(error, AspenError | OSError):
            log.exception("node failed")  # unexpected: the log has the traceback
            raise SystemExit(Exit.FAILED) from None
        if fresh and loaded.config.ticket and _was_not_added(error, loaded.config.data_path):
            # No member knows this node's key, so the next attempt can create another one.
            shutil.rmtree(loaded.config.data_path, ignore_errors=True)
        if show_joining and isinstance(error, JoinError):
            raise
        log.error("node failed", reason=str(error))
        code = exit_code(error) if isinstance(error, AspenError) else Exit.FAILED
        raise SystemExit(code) from None
    if again:
        log.info("starting again")
        sys.stdout.flush()
        sys.stderr.flush()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606  the same command


def _check_ports(config: ClusterBootstrapConfig) -> None:
    """Raise `ConfigError` if a port can't be bound, before a cluster adds a node that can't start."""
    from aspen.cli.ports import port, wanted_ports

    found = [finding for finding in map(port, wanted_ports(config)) if finding.level == "problem"]
    if found:
        raise ConfigError(*(f"{finding.says}: {finding.do}" for finding in found))


def _secrets(config: ClusterBootstrapConfig) -> Iterator[str]:
    from aspen.config import SECRET_SETTINGS, settings

    for path, value, _default in settings(config):
        if path in SECRET_SETTINGS and value is not None:
            yield from [value] if isinstance(value, str) else value


def _was_not_added(error: AspenError | OSError, data_dir: Path) -> bool:
    """Whether the cluster has certainly not added this node."""
    from aspen.config.joined import JOINED_FILE

    refused = isinstance(error, ConfigError) or (isinstance(error, JoinError) and error.code != "unanswered")
    return refused and not (data_dir / JOINED_FILE).exists()


async def _serve(
    config: ClusterBootstrapConfig, load: Callable[[], ClusterBootstrapConfig], show_joining: bool
) -> bool:
    """Wait for the listen addresses, start to answer DNS if possible, then import the node and run it."""
    import asyncio

    from aspen.base.systemd import GivenSockets, Manager
    from aspen.cli.node.addresses import listen_hosts, missing_addresses, wait_for_addresses
    from aspen.cli.node.timeout_extension import patience
    from aspen.cluster.early_start import answer_first

    sockets = GivenSockets.from_environment(os.environ, os.getpid())
    manager = Manager.from_environment(os.environ, os.getpid())
    hosts = listen_hosts(config, sockets)
    stop = asyncio.Event()
    remove_handlers = stop_on_signals(stop)
    # After this time systemd restarts the node, so a mistyped address doesn't hold up the boot for long.
    with patience(manager, ADDRESS_PATIENCE_MS):
        await wait_for_addresses(hosts, stop, manager.status)
    if stop.is_set():
        return False
    remove_handlers()  # until the node's modules are imported, a signal ends the process at once
    ground = None
    try:
        ground = await answer_first(config, sockets)
        return await _serve_on(ground, sockets, manager, config, load, show_joining)
    except ConfigError as error:
        if await asyncio.to_thread(missing_addresses, hosts):
            # An address vanished during the start. systemd wouldn't restart after a configuration error.
            raise AspenError(str(error)) from None
        raise
    finally:
        if ground is not None:
            await ground.close()


async def _serve_on(
    ground: Groundwork | None,
    sockets: GivenSockets,
    manager: Manager,
    config: ClusterBootstrapConfig,
    load: Callable[[], ClusterBootstrapConfig],
    show_joining: bool,
) -> bool:
    """Start the node, wait for a signal or its end, stop it. On SIGHUP, `load` the configuration again.

    True if the node wants to be started again. Raises `AspenError` if it could not start or ended by itself.
    """
    import asyncio
    import gc

    import structlog

    from aspen.cli.node.service import out_of_cluster, report
    from aspen.cli.node.timeout_extension import patience
    from aspen.cluster.rejoin import set_aside
    from aspen.node import bootstrap_node
    from aspen.node.bootstrap import joins_anew, log_report

    log = structlog.get_logger("aspen.cli")
    # Objects created by the imports are never freed. To search them for garbage takes 50 ms each time, which
    # could delay heartbeats.
    gc.collect()
    gc.freeze()
    # By default Python searches after 700 new objects, which a few requests create.
    gc.set_threshold(10_000)
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    remove_handlers = stop_on_signals(stop)
    if os.environ.get(PARENT_VARIABLE):
        loop.add_reader(sys.stdin.fileno(), _stop_at_end_of_input, loop, stop)
    running: list[Node] = []
    loop.add_signal_handler(signal.SIGHUP, _on_hangup(running, load, stop, manager))
    on_join = _show if show_joining else log_report
    starting = asyncio.ensure_future(bootstrap_node(config, sockets, on_join, ground))
    stopping = asyncio.ensure_future(stop.wait())
    with patience(manager, SERVICE_PATIENCE_MS):
        await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
    if not starting.done():
        starting.cancel()  # bootstrap_node then stops the parts that it has started
        await asyncio.gather(starting, return_exceptions=True)
        stopping.cancel()
        return False
    node = await starting
    async with node:
        pid_file = config.data_path / PID_FILE
        write_pid(pid_file, os.getpid())
        running.append(node)
        log.info(
            "node started",
            pid=os.getpid(),
            dns=_address(node.dns_address),
            http=_address(node.http.address),
            https=_address(node.http.https_address),
            quic=f"{config.quic_host}:{config.quic_port}",
            data_dir=str(config.data_path),
        )
        if show_joining:
            dns, http = _address(node.dns_address), _address(node.http.address)
            _show(f"running: DNS {dns}, HTTP http://{http}")
            _show("Ctrl-C stops the node, and the same command starts it again.")
        reporting = asyncio.create_task(report(manager, node), name="service manager")
        ended = asyncio.ensure_future(node.wait_closed())
        removed = asyncio.create_task(out_of_cluster(node), name="removal")
        await asyncio.wait({ended, stopping, removed}, return_when=asyncio.FIRST_COMPLETED)
        by_itself = ended.done()
        running.clear()
        stopping.cancel()
        ended.cancel()
        was_removed = removed.done()
        anew = was_removed and joins_anew(node.config, node.consensus)
        removed.cancel()
        remove_handlers()  # a second signal ends the process at once
        log.info("node stopping", by_itself=by_itself)
        reporting.cancel()
        manager.stopping()
        with patience(manager, SERVICE_PATIENCE_MS):
            if not by_itself:  # else writes would wait for an election
                await node.consensus.control.step_aside(STEP_ASIDE_MS)
            await node.shutdown()
    await asyncio.gather(ended, stopping, removed, return_exceptions=True)
    remove_pid(pid_file, os.getpid())
    log.info("node stopped")
    if by_itself and node.rotation.wants_restart:
        return not manager.listens  # a service manager restarts the node with its sockets
    if was_removed:
        if not anew:
            raise RemovedError
        log.warning("removed while away: joining anew", former_data=str(set_aside(config.data_path)))
        return not manager.listens
    if by_itself:
        failure = node.consensus.shell.failure
        if isinstance(failure, StorageSetBack | DuplicateNodeError):
            raise failure
        raise AspenError("the node stopped because of an error: see its log")
    return False


def _show(line: str) -> None:
    print(line, flush=True)


def _address(bound: tuple[str, int] | None) -> str:
    return "off" if bound is None else f"{bound[0]}:{bound[1]}"


def stop_on_signals(stop: Event) -> Callable[[], None]:
    """Set the event on SIGINT and SIGTERM. Returns a function that removes the handlers."""
    import asyncio

    loop = asyncio.get_running_loop()
    signals = (signal.SIGINT, signal.SIGTERM)
    for number in signals:
        loop.add_signal_handler(number, stop.set)

    def remove() -> None:
        for number in signals:
            loop.remove_signal_handler(number)

    return remove


def _on_hangup(
    running: Sequence[Node], load: Callable[[], ClusterBootstrapConfig], stop: Event, manager: Manager
) -> Callable[[], None]:
    """The handler of SIGHUP: read the configuration again; but stop if the terminal was closed."""
    import structlog

    from aspen.node.node import reload

    log = structlog.get_logger("aspen.cli")
    has_terminal = sys.stdin is not None and sys.stdin.isatty()

    def hung_up() -> None:
        if has_terminal and not sys.stdin.isatty():
            stop.set()
            return
        for node in running:
            manager.reloading()
            try:
                taken_over, waiting, warnings = reload(node, load())
            except AspenError as error:
                log.error("configuration not reloaded", reason=str(error))
            else:
                for text in warnings:
                    log.warning("configuration", says=text)
                log.info("configuration reloaded", taken_over=taken_over, waits_for_restart=waiting)
            manager.ready()

    return hung_up


def _stop_at_end_of_input(loop: AbstractEventLoop, stop: Event) -> None:
    if not os.read(sys.stdin.fileno(), 4_096):
        loop.remove_reader(sys.stdin.fileno())
        stop.set()


def write_pid(file: Path, pid: int) -> None:
    """Write the process id, unless the disk is full."""
    try:
        file.write_text(f"{pid}\n", "ascii")
    except OSError as error:
        import structlog

        structlog.get_logger("aspen.cli").warning("no pid file", reason=str(error))


def remove_pid(file: Path, pid: int) -> None:
    """Delete the file, unless another process has written it since."""
    with suppress(OSError):  # already gone
        if file.read_text("ascii").strip() == str(pid):
            file.unlink()


@app.command()
def compact(output: Output, data_dir: DataDir) -> None:
    """Shrink a stopped node's store to the size of its content.

    A store keeps the space of deleted data for later use. This command writes a new store without that space,
    and deletes all applied log entries. The disk must have room for both stores; if it doesn't, copy the data
    directory to one that has. If the command is interrupted, the node keeps its old store.
    """
    from aspen.cluster.offline import compact_store

    told = compact_store(data_dir)._asdict()
    before, after = (size / 1_048_576 for size in told.values())
    output.show(told, f"the store had {before:.1f} MiB and has {after:.1f} MiB now")
