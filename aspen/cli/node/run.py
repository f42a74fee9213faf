"""`aspen node run` (also installed as `aspen-node`) and `aspen node compact`.

`run_node` loads the configuration and sets up logging. `_serve` waits for the listen addresses and starts
answering DNS from the local replica before the rest of the node is imported. `_run_until_stopped` then
starts the full node, supervises it and shuts it down.

Most imports are local to functions, because every import delays `--help` and the first DNS answer.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from aspen.base.limits import SERVICE_MAX_EXTENSION_MS
from aspen.cli.command import Group, option
from aspen.cli.common import DataDir, Output
from aspen.cli.durations import duration
from aspen.cli.failures import EXIT_CODES, Exit, exit_code
from aspen.errors import (
    AspenError,
    ConfigError,
    DuplicateNodeError,
    JoinError,
    RemovedError,
    StorageFull,
    StorageSetBack,
    StoreDamaged,
)

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Event, Future

    from aspen.base.systemd import ActivatedSockets, ServiceManager
    from aspen.cluster.early_start import EarlyStart
    from aspen.config import ClusterBootstrapConfig
    from aspen.config.sources import LoadedConfig
    from aspen.node import Node

# Maximum total extension while waiting for a listen address to be assigned to the machine.
_ADDRESS_MAX_EXTENSION_MS: Final = 120_000

# A leader that is shutting down spends at most this long on transferring leadership.
SHUTDOWN_LEADER_TRANSFER_MS: Final = 1_000


app = Group("Run a node, or compact its store.")

_NOT_FROM_UNKNOWN_DAMAGE: Final = (
    DuplicateNodeError,
    JoinError,
    OSError,
    RemovedError,
    StorageFull,
    StorageSetBack,
    StoreDamaged,
)
"""The failures that are no reason to scan the store."""

PID_FILE: Final = "node.pid"
PARENT_VARIABLE: Final = "ASPEN_DEV_PARENT"
"""Set by `aspen dev`. The node then stops at EOF on standard input, which means that its parent has
exited."""


# The options don't use typer's `envvar`. typer would pass a variable like a flag, which overrides the TOML
# file, whereas the file must override the environment.
# Types and defaults are not taken from `aspen.config`, because importing it would slow down `aspen --help`.
@app.command(epilog=f"{EXIT_CODES.removesuffix('.')}, 7 this node can no longer be a member.")
def run(
    config: Annotated[Path | None, option("FILE", "TOML configuration file.")] = None,
    node_id: Annotated[int | None, option(help="ID of this node in the cluster, starting at 1.")] = None,
    data_dir: Annotated[Path | None, option("DIR", "Directory for the node's data.")] = None,
    host: Annotated[
        str | None,
        option(help="Address to bind for DNS and QUIC. Use commas for several. [DNS: 127.0.0.1, QUIC: all]"),
    ] = None,
    cluster_secret: Annotated[
        str | None, option(help="The cluster secret. ASPEN_CLUSTER_SECRET keeps it out of the process list.")
    ] = None,
    cluster_secret_file: Annotated[
        Path | None,
        option("FILE", "File containing the cluster secret. Secrets on further lines are also accepted."),
    ] = None,
    # Another name for --cluster-secret. `load_config` merges the two.
    cookie: Annotated[str | None, option(hidden=True)] = None,
    dns_port: Annotated[int | None, option(help="DNS port, UDP and TCP. [5300]")] = None,
    http_addr: Annotated[
        str | None,
        option("HOST:PORT", "Address of the HTTP listener. Use commas for several. [127.0.0.1:8080]"),
    ] = None,
    admin_addr: Annotated[
        str | None,
        option("HOST:PORT", "Address of a separate listener for the admin API. Use commas for several."),
    ] = None,
    admin_token: Annotated[
        str | None,
        option(help="Bearer token for the admin API. ASPEN_ADMIN_TOKEN keeps it out of the process list."),
    ] = None,
    admin_token_file: Annotated[
        Path | None,
        option("FILE", "File containing the admin token. Tokens on further lines are also accepted."),
    ] = None,
    quic_port: Annotated[int | None, option(help="UDP port for connections between nodes. [7300]")] = None,
    advertise_addr: Annotated[
        str | None,
        option("HOST[:PORT]", "Address at which other nodes reach this one. Use commas for several."),
    ] = None,
    peers: Annotated[
        list[str] | None,
        option("ID@ENDPOINT[@HOST:PORT]", "Another member. Repeat the option or use commas for several."),
    ] = None,
    ticket: Annotated[
        str | None,
        option(help="Join a cluster using this ticket. ASPEN_TICKET keeps it out of the process list."),
    ] = None,
    learner: Annotated[bool, option("--learner", "Join as a non-voting read replica.")] = False,
    auto_cluster: Annotated[
        int | None,
        option("NODES", "Bootstrap a cluster once this many nodes have discovered each other."),
    ] = None,
    replace_after_secs: Annotated[
        int | None,
        option(
            "DURATION",
            "Replace voters that are unreachable this long. Needs --auto-cluster.",
            parser=duration(whole=True),
        ),
    ] = None,
    show_joining: Annotated[bool, option("--show-joining", hidden=True)] = False,
    init: Annotated[
        bool, option("--init", "Bootstrap a cluster with --peers, unless this node is already a member.")
    ] = False,
    profile: Annotated[str | None, option("default|lan", "Timing profile. lan is for fast networks.")] = None,
    heartbeat_interval_ms: Annotated[
        int | None,
        option("DURATION", "Interval between Raft heartbeats. [500ms]", parser=duration("ms", whole=True)),
    ] = None,
    election_timeout_min_ms: Annotated[
        int | None,
        option("DURATION", "Minimum Raft election timeout. [1500ms]", parser=duration("ms", whole=True)),
    ] = None,
    election_timeout_max_ms: Annotated[
        int | None,
        option("DURATION", "Maximum Raft election timeout. [3000ms]", parser=duration("ms", whole=True)),
    ] = None,
    origin: Annotated[
        list[str] | None,
        option("NAME", "pkarr origin: a domain under which public keys are served. Repeatable. [aspen.test]"),
    ] = None,
    workers: Annotated[
        int | None, option(help="Number of UDP worker processes. With 0, the main process answers. [1]")
    ] = None,
    relay_url: Annotated[
        str | None, option("URL", "NAT relay to use when nodes can't reach each other directly.")
    ] = None,
    enable_dns_discovery: Annotated[
        bool, option("--enable-dns-discovery", "Look up the addresses of other nodes in DNS.")
    ] = False,
    dns_discovery_url: Annotated[
        str | None,
        option(
            "URL", "DNS discovery server: dns://host:port or https://host/dns-query. [https://dns.iroh.link]"
        ),
    ] = None,
    enable_pkarr: Annotated[
        bool,
        option("--enable-pkarr", "Use pkarr to publish this node's address and to look up other nodes."),
    ] = False,
    pkarr_relay_url: Annotated[str | None, option("URL", "pkarr relay for --enable-pkarr.")] = None,
    disable_mdns: Annotated[bool, option("--disable-mdns", "Disable discovery by multicast DNS.")] = False,
    disable_gossip: Annotated[bool, option("--disable-gossip", "Disable discovery by gossip.")] = False,
    log_format: Annotated[str | None, option("auto|console|json", "Log format. [auto]")] = None,
    log_level: Annotated[str | None, option("debug|info|warning|error", "Log level. [info]")] = None,
) -> None:
    """Run one node until Ctrl-C.

    Settings can also come from the TOML file and from ASPEN_* environment variables. Flags override the file,
    and the file overrides the environment.
    """
    run_node(config, settings_from_options(locals()), show_joining=show_joining)  # `locals()` is the options.


def settings_from_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the options of `run` to a mapping of settings, omitting options that were not given."""
    from aspen.config.sources import option_settings

    setting_by_option = option_settings()
    flags: dict[str, Any] = {}
    for name, value in options.items():
        if isinstance(value, list | tuple):
            value = ",".join(value) or None
        if name not in setting_by_option or value is None or value is False:
            continue
        if name.startswith("disable_"):  # For example, --disable-mdns sets `enable_mdns` to false.
            value = False
        elif isinstance(value, Path):
            value = str(value)
        flags[setting_by_option[name]] = value
    return flags


def run_node(config_file: Path | None, flags: dict[str, Any], *, show_joining: bool = False) -> None:
    """Load the configuration and run the node until it stops.

    `aspen cluster join` sets `show_joining`, which prints progress to standard output and changes the default
    log level to `warning`.
    """
    from aspen.base.files import directory_contents
    from aspen.base.telemetry import logs
    from aspen.cli.node.environment_file import EnvironmentFile
    from aspen.config.log_secrets import register_configured_secrets
    from aspen.config.security import apply_security_defaults, security_report
    from aspen.config.shared import with_received
    from aspen.config.sources import NODE_DEFAULTS, load_config

    defaults: dict[str, Any] = dict(NODE_DEFAULTS)
    if show_joining:
        defaults["log_level"] = "warning"

    def load() -> LoadedConfig:
        loaded = load_config(config_file=config_file, environment=os.environ, flags=flags, defaults=defaults)
        register_configured_secrets(loaded.config)
        return loaded

    environment_file = None if config_file is None else EnvironmentFile(config_file, os.environ)
    loaded = load()
    is_new_directory = not loaded.config.data_path.exists()
    warnings = [*loaded.validate(), *apply_security_defaults(loaded.config).values()]
    # Check only a new node. The ports of an existing node may still be held by its previous process.
    if show_joining and not directory_contents(loaded.config.data_path):
        _check_ports(loaded.config)
    logs.configure(loaded.config.log_format, loaded.config.log_level)
    logs.set_node_id(loaded.config.node_id)

    import structlog

    log = structlog.get_logger("aspen.cli")
    for text in warnings:
        log.warning("configuration", says=text)

    def refresh_environment() -> None:
        for text in environment_file.refresh() if environment_file else ():
            log.warning("configuration", says=text)

    def reread_config() -> ClusterBootstrapConfig:
        refresh_environment()
        return load().config

    import asyncio

    import uvloop

    from aspen.base.internal_errors import is_internal, record_unhandled
    from aspen.base.systemd import ActivatedSockets
    from aspen.base.telemetry.descriptors import raise_file_limit

    raise_file_limit()
    try:
        sockets = ActivatedSockets.from_environment(os.environ, os.getpid())
        effective = with_received(loaded).config
        log.info("security", **security_report(effective, loaded.origin, sockets.all_addresses()))
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.get_loop().set_exception_handler(record_unhandled)
            should_restart = runner.run(_serve(loaded.config, sockets, reread_config, show_joining))
    except Exception as error:
        if is_internal(error):
            log.exception("node_failed")  # This is a bug, so log the traceback.
            raise SystemExit(Exit.FAILED) from None
        if is_new_directory and loaded.config.ticket and _was_not_added(error, loaded.config.data_path):
            # No member knows this node's key, so the next attempt can start from scratch.
            shutil.rmtree(loaded.config.data_path, ignore_errors=True)
        if show_joining and isinstance(error, JoinError):
            raise
        log.error("node_failed", reason=str(error))
        code = exit_code(error) if isinstance(error, AspenError) else Exit.FAILED
        raise SystemExit(code) from None
    if should_restart:
        log.info("node_restarting")
        refresh_environment()  # The new process compares the file with what it inherits.
        sys.stdout.flush()
        sys.stderr.flush()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606  the same command


def _check_ports(config: ClusterBootstrapConfig) -> None:
    """Raise `ConfigError` if a port can't be bound, so that a node that can't start never joins."""
    from aspen.cli.ports import check_port, listen_ports

    problems = [finding for finding in map(check_port, listen_ports(config)) if finding.level == "problem"]
    if problems:
        raise ConfigError(*(f"{finding.message}: {finding.hint}" for finding in problems))


def _was_not_added(error: Exception, data_dir: Path) -> bool:
    """Return True if the error proves that the cluster has not added this node."""
    from aspen.config.joined import JOINED_FILE

    # The code "unanswered" proves nothing: a member may have added the node and its response was lost.
    was_rejected = isinstance(error, ConfigError) or (
        isinstance(error, JoinError) and error.code != "unanswered"
    )
    return was_rejected and not (data_dir / JOINED_FILE).exists()


async def _serve(
    config: ClusterBootstrapConfig,
    sockets: ActivatedSockets,
    reread_config: Callable[[], ClusterBootstrapConfig],
    show_joining: bool,
) -> bool:
    """Wait for the listen addresses, start answering DNS early if possible, then run the full node.

    `reread_config` is called on SIGHUP. Returns True if the process should re-execute itself.
    """
    import asyncio

    from aspen.base.systemd import ServiceManager
    from aspen.cli.node.addresses import listen_hosts, missing_addresses, wait_for_addresses
    from aspen.cli.node.timeout_extension import extend_timeout
    from aspen.cluster.early_start import start_dns_early
    from aspen.cluster.store_check import record_crashes, salvage_after_failure, time_to_open_ms

    manager = ServiceManager.from_environment(os.environ, os.getpid())
    hosts = listen_hosts(config, sockets)
    stop = asyncio.Event()
    remove_handlers = stop_on_signals(stop)
    # Keep systemd's start timeout from expiring during the wait, but only for a limited time, so that a
    # mistyped address doesn't delay the boot for long. When the timeout does expire, systemd restarts the
    # node.
    with extend_timeout(manager, _ADDRESS_MAX_EXTENSION_MS):
        await wait_for_addresses(hosts, stop, manager.set_status)
    if stop.is_set():
        return False
    remove_handlers()  # While the node's modules are imported, a signal terminates the process immediately.
    record_crashes(config.data_path)
    # Opening the store blocks the event loop, from which `extend_timeout` would ask for more time.
    manager.extend_timeout(time_to_open_ms(config.data_path))
    started_s = time.monotonic()
    try:
        async with AsyncExitStack() as stack:
            if (early_start := await start_dns_early(config, sockets)) is not None:
                stack.push_async_callback(early_start.close)
            return await _run_until_stopped(
                early_start, sockets, manager, config, reread_config, show_joining
            )
    except ConfigError as error:
        if await asyncio.to_thread(missing_addresses, hosts):
            # An address vanished during startup. Change the error type, because systemd does not restart
            # the node after a configuration error.
            raise AspenError(str(error)) from None
        raise
    except _NOT_FROM_UNKNOWN_DAMAGE:
        raise
    except Exception as error:
        failure = error.failure if isinstance(error, _Halted) else error
        uptime_s = time.monotonic() - started_s
        if salvage_after_failure(config.data_path, failure, uptime_s) and not manager.is_connected:
            return True
        raise  # A service manager restarts the node, and passes it the listening sockets again.


async def _run_until_stopped(
    early_start: EarlyStart | None,
    sockets: ActivatedSockets,
    manager: ServiceManager,
    config: ClusterBootstrapConfig,
    reread_config: Callable[[], ClusterBootstrapConfig],
    show_joining: bool,
) -> bool:
    """Start the node, run it until it is stopped, removed or fails, and shut it down.

    Returns True if the process should re-execute itself. Raises `AspenError` if the node fails.
    """
    import asyncio

    import structlog

    from aspen.base.telemetry.logs import set_node_id

    # Import the rest of the node first, because `tune_garbage_collector` freezes only existing objects.
    from aspen.cli.node.garbage import collect_garbage_periodically, tune_garbage_collector
    from aspen.cli.node.service import exit_deadline, report_to_manager, wait_until_removed
    from aspen.cluster.rejoin import archive_data
    from aspen.cluster.store_check import record_crashes
    from aspen.node.bootstrap import log_report, should_rejoin
    from aspen.node.node import start_node

    log = structlog.get_logger("aspen.cli")
    tune_garbage_collector()
    stop = asyncio.Event()
    # Holds the node while SIGHUP may reload its configuration. It is empty during startup and shutdown.
    reloadable: list[Node] = []
    remove_handlers = _install_handlers(stop, reloadable, reread_config, manager)

    on_join = _print_progress if show_joining else log_report
    starting = asyncio.ensure_future(start_node(config, sockets, on_join, early_start))
    stopping = asyncio.ensure_future(stop.wait())
    node = await _wait_for_start(starting, stopping, manager)
    if node is None:
        return False
    set_node_id(node.node_id)  # A new node has only now been given its ID.
    record_crashes(config.data_path)  # A new node has only now got a store.

    async with node:
        pid_file = config.data_path / PID_FILE
        write_pid(pid_file, os.getpid())
        reloadable.append(node)
        _announce_start(node, config, show_joining)
        reporting = asyncio.create_task(report_to_manager(manager, node), name="service manager")
        collecting = asyncio.create_task(collect_garbage_periodically(), name="garbage collection")
        closed = asyncio.ensure_future(node.wait_closed())
        removed = asyncio.create_task(wait_until_removed(node), name="removal")
        await asyncio.wait({closed, stopping, removed}, return_when=asyncio.FIRST_COMPLETED)

        stopped_itself = closed.done()
        was_removed = removed.done()
        will_rejoin = was_removed and should_rejoin(node.config, node.consensus)
        reloadable.clear()
        for task in (stopping, closed, removed, reporting, collecting):
            task.cancel()
        remove_handlers()  # A second signal terminates the process immediately.
        log.info("node_stopping", by_itself=stopped_itself)
        # A large store may need long to close, so the wait is limited only if it is useless.
        is_limited = was_removed or node.consensus.driver.disk.stalled
        forced_code = Exit.NO_MEMBER if was_removed and not will_rejoin else Exit.FAILED
        with exit_deadline(forced_code) if is_limited else nullcontext():
            await _shut_down(node, manager, transfer_leadership=not stopped_itself)
    await asyncio.gather(closed, stopping, removed, return_exceptions=True)
    remove_pid(pid_file, os.getpid())
    log.info("node_stopped")

    # Under a service manager, the node exits instead of re-executing itself. The manager then restarts it
    # and passes it the listening sockets again.
    can_restart_itself = not manager.is_connected
    if stopped_itself and node.rotation.wants_restart:
        return can_restart_itself
    if will_rejoin:
        log.warning("rejoining_after_removal", former_data=str(archive_data(config.data_path)))
        return can_restart_itself
    if was_removed:
        raise RemovedError
    if stopped_itself:
        raise _node_failure(node)
    return False


def _install_handlers(
    stop: Event,
    reloadable: Sequence[Node],
    reread_config: Callable[[], ClusterBootstrapConfig],
    manager: ServiceManager,
) -> Callable[[], None]:
    """Handle stop and reload requests. Return a function that removes the SIGINT and SIGTERM handlers."""
    import asyncio

    from aspen.base.linux import set_parent_death_signal

    loop = asyncio.get_running_loop()
    remove_handlers = stop_on_signals(stop)
    if os.environ.get(PARENT_VARIABLE):
        set_parent_death_signal(signal.SIGCONT)  # A paused node must wake up to see the end of its input.
        loop.add_reader(sys.stdin.fileno(), _stop_at_end_of_input, loop, stop)
    loop.add_signal_handler(signal.SIGHUP, _make_sighup_handler(reloadable, reread_config, stop, manager))
    return remove_handlers


async def _wait_for_start(
    starting: Future[Node], stopping: Future[Any], manager: ServiceManager
) -> Node | None:
    """Return the node once it has started. If a stop is requested first, cancel the start and return None."""
    import asyncio

    from aspen.cli.node.timeout_extension import extend_timeout

    with extend_timeout(manager, SERVICE_MAX_EXTENSION_MS):
        await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
    if starting.done():
        return await starting
    starting.cancel()  # `start_node` then stops the components that it has already started.
    await asyncio.gather(starting, return_exceptions=True)
    stopping.cancel()
    return None


def _announce_start(node: Node, config: ClusterBootstrapConfig, show_joining: bool) -> None:
    import structlog

    from aspen.config import format_address

    log = structlog.get_logger("aspen.cli")
    dns = _format_listener(node.dns_address)
    http = _format_listener(node.http.address)
    quic_host = node.quic_address[0] if config.has_default_quic_host else config.quic_host
    dns_addresses = [] if node.dns is None else node.dns.addresses
    log.info(
        "node_started",
        pid=os.getpid(),
        dns=dns,
        http=http,
        https=_format_listener(node.http.https_address),
        dns_addresses=[format_address(address) for address in dns_addresses],
        http_addresses=[format_address(address) for address in node.http.addresses],
        https_addresses=[format_address(address) for address in node.http.https_addresses],
        quic=f"{quic_host}:{node.quic_address[1]}",
        data_dir=str(config.data_path),
    )
    if show_joining:
        _print_progress(f"running: DNS {dns}, HTTP http://{http}")
        _print_progress("Ctrl-C stops the node, and the same command starts it again.")


async def _shut_down(node: Node, manager: ServiceManager, *, transfer_leadership: bool) -> None:
    from aspen.cli.node.timeout_extension import extend_timeout

    manager.notify_stopping()
    with extend_timeout(manager, SERVICE_MAX_EXTENSION_MS):
        if transfer_leadership:  # Otherwise, writes would stall until the next election.
            await node.consensus.control.resign_leadership(SHUTDOWN_LEADER_TRANSFER_MS)
        await node.shutdown()


class _Halted(AspenError):
    """The node has stopped by itself, and has logged the `failure`."""

    def __init__(self, failure: Exception | None) -> None:
        super().__init__("the node stopped because of an error: see its log")
        self.failure = failure or self


def _node_failure(node: Node) -> AspenError:
    """Return the error to report for a node that stopped by itself."""
    failure = node.consensus.shell.failure
    if isinstance(failure, StorageSetBack | DuplicateNodeError):
        return failure  # These have their own exit code, which prevents a restart.
    return _Halted(failure)


def _print_progress(line: str) -> None:
    print(line, flush=True)


def _format_listener(address: tuple[str, int] | None) -> str:
    return "off" if address is None else f"{address[0]}:{address[1]}"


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


def _make_sighup_handler(
    reloadable: Sequence[Node],
    reread_config: Callable[[], ClusterBootstrapConfig],
    stop: Event,
    manager: ServiceManager,
) -> Callable[[], None]:
    """Return a SIGHUP handler that reloads the configuration, or stops the node if its terminal closed."""
    import structlog

    from aspen.node.node import reload

    log = structlog.get_logger("aspen.cli")
    had_terminal = sys.stdin is not None and sys.stdin.isatty()

    def handle_sighup() -> None:
        terminal_closed = had_terminal and not sys.stdin.isatty()
        if terminal_closed:
            stop.set()
            return
        for node in reloadable:  # The list has the running node, or is empty during startup and shutdown.
            manager.notify_reloading()
            try:
                applied, needs_restart, warnings = reload(node, reread_config())
            except AspenError as error:
                log.error("configuration_reload_failed", reason=str(error))
            else:
                for text in warnings:
                    log.warning("configuration", says=text)
                log.info("configuration_reloaded", taken_over=applied, waits_for_restart=needs_restart)
            manager.notify_ready()

    return handle_sighup


def _stop_at_end_of_input(loop: AbstractEventLoop, stop: Event) -> None:
    if not os.read(sys.stdin.fileno(), 4_096):
        loop.remove_reader(sys.stdin.fileno())
        stop.set()


def write_pid(file: Path, pid: int) -> None:
    """Write the PID file. A failure, such as a full disk, is only logged."""
    try:
        file.write_text(f"{pid}\n", "ascii")
    except OSError as error:
        import structlog

        structlog.get_logger("aspen.cli").warning("pid_file_write_failed", reason=str(error))


def remove_pid(file: Path, pid: int) -> None:
    """Delete the PID file, unless another process has overwritten it."""
    with suppress(OSError):  # The file is already gone.
        if file.read_text("ascii").strip() == str(pid):
            file.unlink()


@app.command()
def compact(
    output: Output,
    data_dir: DataDir,
    accept_damage: Annotated[
        bool, option("--accept-damage", "Keep what is readable in a damaged store, and treat it as correct.")
    ] = False,
) -> None:
    """Compact the store of a stopped node to reclaim disk space.

    The store normally keeps the space of deleted data for reuse. This command rewrites it without that space
    and deletes all applied log entries. If it is interrupted, the old store stays intact.

    The disk must have room for both copies. If it does not, move the data directory to a larger disk first.
    """
    from aspen.cluster.offline import compact_store

    sizes = compact_store(data_dir, accept_damage=accept_damage)._asdict()
    before_mib, after_mib = (size / 1_048_576 for size in sizes.values())
    output.show(sizes, f"compacted the store from {before_mib:.1f} MiB to {after_mib:.1f} MiB")
