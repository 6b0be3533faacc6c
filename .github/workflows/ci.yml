name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      # A fixed version, so that a new lint cannot fail an old commit.
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: .github/scripts/prepare ci
      - run: .github/scripts/as-root bash .ci/run --no-skips
      - uses: mamba-org/setup-micromamba@v2
      - run: .github/scripts/as-root just full --no-skips check system-tests ssh rsync-surroundings
      - name: Run the tests as an ordinary user
        run: .github/scripts/as-root tests/platforms/minimal
