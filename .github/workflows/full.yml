name: Whole suite

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        # The shards of make test-full, and make test-current.
        part: [numerics, families, rollout, faults, gpu, launchers, configs, commands, current]
    # Some tests need root, and Debian's packages of Chromium and Slurm.
    container:
      image: python:3.14-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - if: matrix.part != 'current'
        run: make test-full SHARDS=${{ matrix.part }} RESUME=no
      - if: matrix.part == 'current'
        run: make test-current
