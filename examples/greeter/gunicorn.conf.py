"""Starts the background jobs in each worker, because threads don't survive the fork after `--preload`."""

import os

wsgi_app = "wsgi_app:application"
bind = f"{os.environ.get('APP_HOST', '127.0.0.1')}:{os.environ.get('APP_PORT', '8000')}"


def post_worker_init(worker):
    from wsgi_app import start

    start()


def worker_exit(server, worker):
    if worker.pid == os.getpid():  # The master also calls this, for a worker that has vanished.
        from wsgi_app import stop

        stop()
