"""`Client`. `python/unasync` generates these modules from `_async`, except for `runtime`."""
