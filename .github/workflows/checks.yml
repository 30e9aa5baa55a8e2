# Runs lint and the quick suite with the newest dependencies. Weekly and on demand, it also runs all of make test-all,
# including the exhaustive tests that .ci/run leaves out. The weekly run finds what a new PyTorch release breaks.
name: checks
on:
  pull_request:
  schedule:
    - cron: "23 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      # PyTorch's CPU build is much smaller than its CUDA build.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make lint test

  all:
    if: github.event_name != 'pull_request'
    strategy:
      fail-fast: false
      matrix:
        target: [test-slow, test-gpu, test-browser, test-grading, test-hosts, soak]
    runs-on: ubuntu-24.04 # It has g++, Chrome and iproute2.
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - if: matrix.target == 'test-grading'
        run: sudo apt-get update && sudo apt-get install -y bubblewrap && sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # Network namespaces need root.
      - run: >-
          ${{ matrix.target == 'test-hosts' && 'sudo' || '' }}
          make ${{ matrix.target }} PYTHON="$(command -v python)"
