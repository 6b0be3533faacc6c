"""`AsyncClient` behind the interface of `Client`, so that both run the same tests."""

import asyncio
import functools
import inspect
import threading

import httpx

import octopii


@functools.cache
def background_loop():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def run(awaitable):
    async def wait():
        return await awaitable

    return asyncio.run_coroutine_threadsafe(wait(), background_loop()).result()


def bridged(value):
    if inspect.isawaitable(value):
        return bridged(run(value))
    if isinstance(value, octopii.AsyncWatch):
        run(value.__aenter__())
    is_async = type(value).__name__.startswith(("Async", "_Async", "async_"))
    return Bridge(value) if is_async else value


class Bridge:
    """Runs each method of an asynchronous object in the background loop, and waits for it."""

    def __init__(self, target):
        self._target = target

    def __getattr__(self, name):
        found = getattr(self._target, "aclose" if name == "close" else name)

        def call(*arguments, **options):
            options = {name: getattr(it, "_target", it) for name, it in options.items()}
            return bridged(found(*arguments, **options))

        return call if inspect.isroutine(found) else bridged(found)

    def __enter__(self):
        return bridged(self._target.__aenter__())

    def __exit__(self, *error):
        return run(self._target.__aexit__(*error))

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return run(anext(self._target))
        except StopAsyncIteration:
            raise StopIteration from None

    def __reduce__(self):
        return Bridge, (self._target,)


class Transport(httpx.AsyncBaseTransport):
    """A blocking transport of a test, in a thread."""

    def __init__(self, blocking):
        self.blocking = blocking

    async def handle_async_request(self, request):
        response = await asyncio.to_thread(self.blocking.handle_request, request)
        if not isinstance(response.stream, httpx.AsyncByteStream):
            response.stream = Body(response.stream)
        return response


class Body(httpx.AsyncByteStream):
    def __init__(self, blocking):
        self.blocking = blocking

    async def __aiter__(self):
        for chunk in self.blocking:
            yield chunk

    async def aclose(self):
        self.blocking.close()


def bridged_client(*arguments, transport=None, **options):
    transport = transport and Transport(transport)
    return Bridge(octopii.AsyncClient(*arguments, transport=transport, **options))
