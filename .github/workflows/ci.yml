name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # The weekly rotation.
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  # A new push to a pull request cancels the run in progress. Runs on main are not interrupted.
  group: ci-${{ github.ref }}-${{ github.event_name }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_TERM_COLOR: always
  CARGO_INCREMENTAL: 0

defaults:
  run:
    shell: bash

jobs:
  # A change runs the gate and the slow tier, a manual run the stages of a release, and the weekly run the rotation too.
  plan:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v7
        with:
          # A release only searches the adapters that have changed since the previous one.
          fetch-depth: 0
      - id: list
        run: |
          case $GITHUB_EVENT_NAME in
            push | pull_request) printf '%s\n' gate slow ;;
            workflow_dispatch) .ci/run --list release ;;
            schedule) .ci/run --list release && .ci/run --list rotation ;;
          esac >stages
          stages=$(jq -cnR '[inputs]' stages)
          echo "stages=$stages" >>"$GITHUB_OUTPUT"

  stage:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.plan.outputs.stages) }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      # Each compiler adds lints, so a change is checked with a fixed one. The weekly run uses the newest.
      RUST_VERSION: ${{ github.event_name == 'schedule' && 'stable' || '1.100' }}
    steps:
      - uses: actions/checkout@v7
        with:
          # Some stages build the previous release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v3
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal --component rustfmt,clippy
      - run: rustup default "$RUST_VERSION"
      # The runner's AppArmor profile confines its MySQL to the system's data directory.
      - run: sudo apparmor_parser --remove /etc/apparmor.d/usr.sbin.mysqld || true
      - run: .ci/run ${{ matrix.stage }}
      # A search that passes can still leave findings to diagnose.
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: histories-${{ matrix.stage }}
          path: target/fault-search
          if-no-files-found: ignore

  # Clocks and timers differ between platforms, so run the tests that need no server on each.
  # The project promises only that the library type-checks on macOS and Windows.
  os:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: cargo test --features sim --test repository --test sim -- --include-ignored

  # Tests the supported server versions. `tests/run` extracts the binary from each image so that
  # tests can start, pause and kill it. The binary must therefore run with the runner's glibc.
  servers:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        image:
          - redis:6.2-bookworm
          - redis:7-bookworm
          - valkey/valkey:8-bookworm
          # Tags that name a Debian release stop receiving new server versions.
          - redis:latest
          - valkey/valkey:latest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      QUORUMLOCK_IMAGE: ${{ matrix.image }}
    steps:
      - uses: actions/checkout@v7
      - run: docker pull "$QUORUMLOCK_IMAGE"
      - run: sudo apparmor_parser --remove /etc/apparmor.d/usr.sbin.mysqld || true
      - run: tests/run --all

  # Detects upcoming breakage from the nightly compiler and the latest dependency versions.
  nightly:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 240
    env:
      RUSTUP_TOOLCHAIN: nightly
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install nightly --profile minimal
      - run: sudo apparmor_parser --remove /etc/apparmor.d/usr.sbin.mysqld || true
      - run: cargo update
      - run: tests/run --all
      # Only a search of this length must reach every outcome. It is too long for a stage.
      - run: CHAOS_SECONDS=1800 cargo test --all-features --release --test chaos
      # Build the documentation with the docs.rs configuration.
      - run: cargo doc --no-deps --all-features
        env:
          RUSTDOCFLAGS: --cfg docsrs -D warnings
      # Repeat the tests to detect intermittent failures.
      - run: for run in {1..5}; do echo "run $run"; tests/run --test redis --test cli; done
