"""The entry point of a front-end worker. Its standard input is the channel to the node."""

import signal

from aspen.base.linux import set_parent_death_signal

if __name__ == "__main__":
    # A worker that is stopped or stuck wouldn't notice that its channel has closed, and would keep the ports.
    set_parent_death_signal(signal.SIGKILL)
    # These signals may be sent to the whole process group, while the node still has requests to finish.
    # Ignore them before the imports, which take most of the startup time.
    for signal_number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
        signal.signal(signal_number, signal.SIG_IGN)

    from aspen.pkarr.front_end.worker import main

    main()
