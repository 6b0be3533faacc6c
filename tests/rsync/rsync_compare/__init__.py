"""The parts of tests/rsync/compare."""
