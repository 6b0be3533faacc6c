name: Weekly

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo apt-get update -qq && sudo apt-get install -qq -y just
      - id: list
        shell: bash
        run: |
          suites=$(just full --list | jq --raw-input --null-input --compact-output '[inputs]')
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  # Each suite gets a job, because a job has only six hours and one small disk.
  suite:
    name: ${{ matrix.suite }}
    needs: list
    runs-on: ubuntu-24.04
    # `just full` stops a suite after 300 minutes, which leaves time to upload its log.
    timeout-minutes: 355
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    env:
      RUSTUP_TOOLCHAIN: "1.100"
      SUITE: ${{ matrix.suite }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - if: matrix.suite == 'ssh'
        uses: mamba-org/setup-micromamba@v2
      - run: .github/scripts/prepare "$SUITE"
      - run: .github/scripts/as-root just full --no-skips "$SUITE"
      - name: Show the end of the log
        if: failure()
        run: tail -n 200 target/full/*/*.log
      - name: Make the logs readable
        if: always()
        run: sudo chown -R "$USER" .
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.suite }}
          path: |
            target/full/*/*.log
            target/repeat-*/*.log
            tests/fuzz/artifacts
