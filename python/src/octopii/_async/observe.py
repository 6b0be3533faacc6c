"""The current state of some keys, through outages and compactions."""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing

from .._answers import Holder, listing_of
from .._errors import Compacted, Unavailable
from . import runtime
from .lease import LOG
from .nodes import AsyncNodes, Repeat
from .watch import AsyncWatch

_PAUSE = 0.2
"""Seconds before the keys are read again."""


async def observe_values(
    nodes: AsyncNodes, prefix: bytes
) -> AsyncGenerator[dict[bytes, bytes], None]:
    last = None
    async with aclosing(_observe(nodes, prefix, is_exact=False)) as states:
        async for values, _ in states:
            if values != last:
                last = dict(values)
                yield dict(values)


async def observe_holder(nodes: AsyncNodes, key: bytes) -> AsyncGenerator[Holder | None, None]:
    last, is_first = None, True
    async with aclosing(_observe(nodes, key, is_exact=True)) as states:
        async for values, revisions in states:
            holder = Holder(values[key], revisions[key]) if key in values else None
            if is_first or holder != last:
                last, is_first = holder, False
                yield holder


async def _observe(
    nodes: AsyncNodes, prefix: bytes, *, is_exact: bool
) -> AsyncGenerator[tuple[Mapping[bytes, bytes], Mapping[bytes, int]], None]:
    """Yields the values of the keys, and the revisions of their last changes."""
    # The first key of a prefix is the prefix itself, if that exists.
    query = {"prefix": prefix, "limit": 1 if is_exact else None}
    watched = {"key" if is_exact else "prefix": prefix}
    has_begun = False
    while True:
        try:
            listing = await nodes.ask("GET", "kv", Repeat.FREELY, listing_of, query=query)
            has_begun = True
            values = {entry.key: entry.value for entry in listing}
            revisions = {entry.key: entry.modified for entry in listing}
            yield values, revisions

            async with AsyncWatch(nodes, watched, listing.revision + 1) as changes:
                async for change in changes:
                    for event in change.events:
                        if event.value is None:
                            values.pop(event.key, None)
                            revisions.pop(event.key, None)
                        else:
                            values[event.key] = event.value
                            revisions[event.key] = change.revision
                    yield values, revisions
        except (Unavailable, Compacted) as error:
            if not has_begun:
                raise
            LOG.warning("the keys %r may be out of date, and are read again: %s", prefix, error)
            await runtime.sleep(_PAUSE)
