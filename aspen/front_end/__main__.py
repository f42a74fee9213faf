"""The entry point of a front-end worker. Its standard input is the channel to the node."""

import signal

if __name__ == "__main__":
    # These signals may be sent to the whole process group, while the node still has requests to finish.
    # Ignore them before the imports, which take most of the startup time.
    for signal_number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
        signal.signal(signal_number, signal.SIG_IGN)

    from aspen.front_end.worker import main

    main()
