"""`AsyncClient`. `python/unasync` generates `Client` from these modules, except for `runtime`."""
