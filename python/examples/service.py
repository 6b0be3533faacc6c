"""A whole service: service.py NAME ADDRESS URL..., with a token in $OCTOPII_HTTP_TOKEN.

Each instance follows the configuration, its peers and the leader. One of them leads.
"""

import asyncio
import math
import os
import signal
import sys
from collections.abc import AsyncIterable, Awaitable, Callable

import octopii

TTL = 6
"""Seconds after which the others notice the death of an instance."""


async def show(topic: str, states: AsyncIterable[object]) -> None:
    async for state in states:
        print(topic, state, flush=True)


async def hold(
    kv: octopii.AsyncStore,
    name: str,
    address: str,
    work: Callable[[octopii.AsyncLock], Awaitable[None]],
) -> None:
    """Runs `work` whenever this process has the lock. Losing the lock cancels it."""
    while True:
        try:
            async with kv.lock(name, value=address, ttl=TTL, wait=math.inf) as lock:
                await work(lock)
        except octopii.LeaseLost:
            print("lost", name, flush=True)


async def lead(lock: octopii.AsyncLock) -> None:
    # The cluster refuses this transaction from a leader that has been replaced.
    while await lock.transaction().put("shop/heartbeat", str(lock.token)).commit():
        await asyncio.sleep(0.2)


async def stay(_: octopii.AsyncLock) -> None:
    await asyncio.Event().wait()


async def main(name: str, address: str, *urls: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    token = os.environ["OCTOPII_HTTP_TOKEN"]
    async with octopii.AsyncClient(urls, token=token) as cluster, asyncio.TaskGroup() as group:
        kv = cluster.kv
        tasks = [
            group.create_task(show("config", kv.observe("shop/config/"))),
            group.create_task(show("peers", kv.observe("locks/shop/peers/"))),
            group.create_task(show("leader", kv.observe_holder("shop/leader"))),
            group.create_task(hold(kv, f"shop/peers/{name}", address, stay)),
            group.create_task(hold(kv, "shop/leader", address, lead)),
        ]
        await stop.wait()
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
