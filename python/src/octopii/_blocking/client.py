# python/unasync generates this file from _async/client.py. Do not edit it.
"""The client of a cluster, and calls."""

import json
import os
from collections.abc import Generator, Iterable
from contextlib import closing
from typing import Any, Self

import httpx

from .._access import checked_token, checked_urls, tls_for
from .._answers import Method, methods_of
from .._errors import Error, OutcomeUnknown, error_of
from .._values import milliseconds, segment
from .connections import Connections, Lane
from .nodes import MALFORMED, MAX_TIMEOUT, Nodes, Repeat, events, is_stream
from .pool import Pool
from .releases import Releases
from .store import Store


class Client:
    """A client of the HTTP ports of one cluster.

    Threads can share a `Client`, and the tasks of an event loop an `AsyncClient`. Both survive a
    fork. Cancelling a task stops its wait, but a write that it has sent may still take effect.

    A request tries the nodes in turn for `timeout` seconds, at most 240. `ca_file` replaces the
    system's certificate authorities. `transport` replaces the connections, such as for a proxy.
    Without it, each address of a name counts as a node. An `http://` URL must name loopback, unless
    `allow_clear_text` permits the token to cross the network unencrypted.

    A request that waits behind others of this client raises `Unavailable` if none of them is
    answered within `timeout`.

    A client cannot be pickled. After a fork, leases and locks stay with the parent, and using them
    in the child raises `LeaseLost`. The child also cannot use a streaming call that the parent has
    opened, or a custom `transport` that the parent has used.
    """

    def __init__(
        self,
        nodes: str | Iterable[str],
        *,
        token: str,
        timeout: float = 30,
        ca_file: str | os.PathLike[str] | None = None,
        transport: httpx.BaseTransport | None = None,
        allow_clear_text: bool = False,
    ) -> None:
        urls = checked_urls(nodes, allow_clear_text)
        if not 0 < timeout <= MAX_TIMEOUT:
            raise ValueError(f"timeout must be above 0 and at most {MAX_TIMEOUT:g} seconds")
        if ca_file is not None and transport is not None:
            raise ValueError(
                "httpx ignores ca_file if you pass a transport: set `verify` on the transport"
            )
        headers = {"Authorization": f"Bearer {checked_token(token)}"}
        tls = tls_for(urls, ca_file)

        def create() -> httpx.Client:
            # A proxy from the environment would read the token of a request to loopback.
            return httpx.Client(headers=headers, trust_env=False, transport=transport or Pool(tls))

        self._connections = Connections(create, can_fork=transport is None)
        # Behind a proxy, a name can mean something else than here.
        self._nodes = Nodes(urls, self._connections, timeout, resolves=transport is None)
        self.kv = Store(self._nodes)
        """The key-value store."""
        self.releases = Releases(self._nodes)
        """The releases."""

    def methods(self) -> list[Method]:
        """Lists the methods of the application."""
        return self._nodes.ask("GET", "methods", Repeat.FREELY, methods_of)

    def call(
        self, method: str, *requests: object, timeout: float = 10, idempotent: bool = False
    ) -> Any:
        """Calls a method with JSON values: none, one, or several for a stream of requests.

        If the handler may have run, raises `OutcomeUnknown`, or retries if `idempotent` is set.
        """
        answer = self._call(method, requests, timeout, idempotent)
        if isinstance(answer, httpx.Response):
            answer.close()
            raise Error(
                f"{method} returns a stream, so use `Client.stream` instead of `Client.call`. "
                "This call has already started the method on the node"
            )
        return answer

    def stream(self, method: str, *requests: object, timeout: float = 10) -> Generator[Any, None]:
        """Yields the responses of a method. The call begins with the iteration.

        `timeout` limits the whole call. An interrupted stream raises `OutcomeUnknown`.
        """
        answer = self._call(method, requests, timeout, idempotent=False)
        if not isinstance(answer, httpx.Response):
            yield answer
            return
        process = os.getpid()
        with closing(answer) as response:
            try:
                for name, data in events(response):
                    if name == "message":
                        yield data
                        if process != os.getpid():
                            message = f"a forked child cannot read its parent's call to {method}"
                            raise Error(message, "forked")
                    elif name == "error":
                        raise error_of(data)
                    elif name == "end":
                        return
            except (httpx.RequestError, httpx.StreamError, *MALFORMED) as error:
                raise OutcomeUnknown(f"the call to {method} was interrupted: {error}") from error
            raise OutcomeUnknown(f"the call to {method} was interrupted")

    def close(self) -> None:
        """Closes the connections, and stops watches and waits. Release leases and locks first."""
        self._connections.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call(
        self, method: str, requests: Iterable[object], timeout: float, idempotent: bool
    ) -> Any:
        """Returns the JSON of the response, or the response itself if it is a stream."""
        return self._nodes.request(
            "POST",
            f"call/{segment(method)}",
            Repeat.FREELY if idempotent else Repeat.NEVER,
            lambda response: response if is_stream(response) else response.json(),
            lane=Lane.CALLS,
            query={"timeout_ms": milliseconds(timeout)},
            body="\n".join(json.dumps(request, allow_nan=False) for request in requests).encode(),
            wait=timeout,
            needs_start=True,
        )
