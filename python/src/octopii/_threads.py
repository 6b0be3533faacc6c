"""Work in threads of its own."""

import threading
from collections.abc import Callable
from concurrent import futures
from typing import TypeVar

T = TypeVar("T")


def in_thread(work: Callable[[], T]) -> futures.Future[T]:
    attempt: futures.Future[T] = futures.Future()

    def run() -> None:
        try:
            attempt.set_result(work())
        except Exception as error:
            attempt.set_exception(error)

    # The threads of an executor would delay the exit of the program.
    threading.Thread(target=run, name="octopii-request", daemon=True).start()
    return attempt
