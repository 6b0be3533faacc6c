# python/unasync generates this file from _async/observe.py. Do not edit it.
"""The current state of some keys, through outages and compactions."""

from collections.abc import Generator, Mapping
from contextlib import closing

from .._answers import Holder, listing_of
from .._errors import Compacted, Unavailable
from . import runtime
from .lease import LOG
from .nodes import Nodes, Repeat
from .watch import Watch

_PAUSE = 0.2
"""Seconds before the keys are read again."""


def observe_values(nodes: Nodes, prefix: bytes) -> Generator[dict[bytes, bytes], None]:
    last = None
    with closing(_observe(nodes, prefix, is_exact=False)) as states:
        for values, _ in states:
            if values != last:
                last = dict(values)
                yield dict(values)


def observe_holder(nodes: Nodes, key: bytes) -> Generator[Holder | None, None]:
    last, is_first = None, True
    with closing(_observe(nodes, key, is_exact=True)) as states:
        for values, revisions in states:
            holder = Holder(values[key], revisions[key]) if key in values else None
            if is_first or holder != last:
                last, is_first = holder, False
                yield holder


def _observe(
    nodes: Nodes, prefix: bytes, *, is_exact: bool
) -> Generator[tuple[Mapping[bytes, bytes], Mapping[bytes, int]], None]:
    """Yields the values of the keys, and the revisions of their last changes."""
    # The first key of a prefix is the prefix itself, if that exists.
    query = {"prefix": prefix, "limit": 1 if is_exact else None}
    watched = {"key" if is_exact else "prefix": prefix}
    has_begun = False
    while True:
        try:
            listing = nodes.ask("GET", "kv", Repeat.FREELY, listing_of, query=query)
            has_begun = True
            values = {entry.key: entry.value for entry in listing}
            revisions = {entry.key: entry.modified for entry in listing}
            yield values, revisions

            with Watch(nodes, watched, listing.revision + 1) as changes:
                for change in changes:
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
            runtime.sleep(_PAUSE)
