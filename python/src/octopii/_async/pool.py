"""Connections that cost the same per request, however many there are.

The pool of httpx examines every connection twice for each request, and gives one idle connection to
all waiting requests. So each concurrent request gets a pool of its own here.
"""

import ssl
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress

import httpx

_MAX_IDLE = 256

_IDLE_TIME = 5.0
"""Seconds after which httpx no longer uses a connection. It would keep its place at the node."""

_ONE_CONNECTION = httpx.Limits(max_connections=None, max_keepalive_connections=1)


class AsyncPool(httpx.AsyncBaseTransport):
    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls = tls
        self._open: set[httpx.AsyncHTTPTransport] = set()
        self._idle = deque([(self._create(), time.monotonic())])

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        await self._close_expired()
        try:
            connection, _ = self._idle.pop()
        except IndexError:
            connection = self._create()

        try:
            response = await connection.handle_async_request(request)
        except BaseException:
            await self.release(connection, is_reusable=False)
            raise
        assert isinstance(response.stream, httpx.AsyncByteStream)
        response.stream = _Body(response.stream, self, connection)
        return response

    async def release(self, connection: httpx.AsyncHTTPTransport, *, is_reusable: bool) -> None:
        if is_reusable and len(self._idle) < _MAX_IDLE:
            self._idle.append((connection, time.monotonic()))
        else:
            self._open.discard(connection)
            await connection.aclose()

    async def aclose(self) -> None:
        for connection in self._open.copy():
            await connection.aclose()

    async def _close_expired(self) -> None:
        # Another thread can take the last one.
        with suppress(IndexError):
            while time.monotonic() - self._idle[0][1] > _IDLE_TIME:
                connection, _ = self._idle.popleft()
                await self.release(connection, is_reusable=False)

    def _create(self) -> httpx.AsyncHTTPTransport:
        connection = httpx.AsyncHTTPTransport(verify=self._tls, limits=_ONE_CONNECTION)
        self._open.add(connection)
        return connection


class _Body(httpx.AsyncByteStream):
    """The body of a response. Its end frees the connection."""

    def __init__(
        self, body: httpx.AsyncByteStream, pool: AsyncPool, connection: httpx.AsyncHTTPTransport
    ) -> None:
        self._body, self._pool = body, pool
        # A list, because two threads can close a stream, and only one gets the item.
        self._connection = [connection]
        self._is_complete = False

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for chunk in self._body:
                yield chunk
            self._is_complete = True
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        try:
            connection = self._connection.pop()
        except IndexError:
            return

        is_reusable = False
        try:
            await self._body.aclose()
            is_reusable = self._is_complete
        finally:
            await self._pool.release(connection, is_reusable=is_reusable)
