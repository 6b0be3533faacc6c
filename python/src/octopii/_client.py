"""The client of a cluster, and calls."""

import functools
import ipaddress
import json
import os
import ssl
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, fields
from typing import Any

import httpx

from ._connections import Connections
from ._errors import Error, OutcomeUnknown, error_of
from ._nodes import MALFORMED, MAX_TIMEOUT, Nodes, Repeat, events, is_stream
from ._releases import Releases
from ._store import Store
from ._values import milliseconds, segment


@dataclass(frozen=True)
class Method:
    """A method of the application."""

    name: str
    signature: str
    types: list[str]
    doc: str
    idempotent: bool
    streams_requests: bool
    streams_responses: bool


class Client:
    """A client of the HTTP ports of one cluster. Threads can share it, and it survives a fork.

    A request tries the nodes in turn for `timeout` seconds, at most 240. `ca_file` replaces the
    system's certificate authorities. `transport` replaces the connections, such as for a proxy.
    Without it, each address of a name counts as a node. An `http://` URL must name loopback, unless
    `allow_clear_text` permits the token to cross the network unencrypted.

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
        urls = [_checked(url) for url in ([nodes] if isinstance(nodes, str) else nodes)]
        if not urls:
            raise ValueError("specify at least one node, such as http://127.0.0.1:4780")
        if not allow_clear_text and (exposed := next(filter(_is_clear_text, urls), None)):
            raise ValueError(
                f"{exposed} would send the token over the network in clear text: use https://, "
                "or pass allow_clear_text=True for a proxy on a network that you trust"
            )
        if not 0 < timeout <= MAX_TIMEOUT:
            raise ValueError(f"timeout must be above 0 and at most {MAX_TIMEOUT:g} seconds")
        if ca_file is not None and transport is not None:
            raise ValueError(
                "httpx ignores ca_file if you pass a transport: set `verify` on the transport"
            )
        # httpx would quote an invalid header, and so the token, in its error.
        token = (token or "").strip()
        if not (token and token.isascii() and token.isprintable()):
            raise ValueError("the token is malformed: create one with `octopii http-token create`")
        # Loading the system's authorities is slow. Without them, a context trusts nobody.
        has_tls = any(httpx.URL(url).scheme == "https" for url in urls)
        tls = ssl.create_default_context(cafile=ca_file) if has_tls else None
        create = functools.partial(
            httpx.Client,
            headers={"Authorization": f"Bearer {token}"},
            verify=tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
            # Watches and waits for locks must not take the connection that a renewal needs.
            limits=httpx.Limits(max_connections=None),
            # A proxy from the environment would read the token of a request to loopback.
            trust_env=False,
            transport=transport,
        )
        self._connections = Connections(create, can_fork=transport is None)
        # Behind a proxy, a name can mean something else than here.
        self._nodes = Nodes(urls, self._connections, timeout, resolves=transport is None)
        self.kv = Store(self._nodes)
        """The key-value store."""
        self.releases = Releases(self._nodes)
        """The releases."""

    def methods(self) -> list[Method]:
        """Lists the methods of the application."""
        return self._nodes.ask("GET", "methods", Repeat.FREELY, _methods_of)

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

    def stream(self, method: str, *requests: object, timeout: float = 10) -> Iterator[Any]:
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

    def __enter__(self) -> "Client":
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
            query={"timeout_ms": milliseconds(timeout)},
            body="\n".join(json.dumps(request, allow_nan=False) for request in requests).encode(),
            wait=timeout,
            needs_start=True,
        )


def _methods_of(found: Any) -> list[Method]:
    names = [field.name for field in fields(Method)]
    return [Method(*(method[name] for name in names)) for method in found["methods"]]


def _is_clear_text(node: str) -> bool:
    url = httpx.URL(node)
    try:
        is_local = ipaddress.ip_address(url.host).is_loopback
    except ValueError:
        is_local = url.host == "localhost"
    return url.scheme == "http" and not is_local


def _checked(node: str) -> str:
    advice = "a node URL must have only a scheme, host and port, such as http://127.0.0.1:4780"
    try:
        url = httpx.URL(node)
    except httpx.InvalidURL as error:
        raise ValueError(advice) from error
    has_more = url.raw_path != b"/" or url.userinfo or url.fragment
    if url.scheme not in ("http", "https") or not url.host or has_more:
        raise ValueError(advice)
    return node.rstrip("/")
