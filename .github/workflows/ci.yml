name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Every night, also without a change of ours: advisories, toolchains and dependencies move.
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  # A newer push makes the older run moot; on main every commit keeps its result.
  group: ci-${{ github.ref }}-${{ github.event_name }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_TERM_COLOR: always
  CARGO_INCREMENTAL: 0

defaults:
  run:
    shell: bash

jobs:
  # What a contributor runs: the same script, and nothing that it does not set up by itself.
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal --component rustfmt,clippy
      - run: rustup default stable
      - run: bash .ci/run

  # `rust-version` is a promise to users, who compile the library and not its tests.
  msrv:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.85 --profile minimal
      - run: bash tests/run --install
      - run: cargo +1.85 check --all-features

  # Cargo unifies features, so the TLS features of an application change how fred and rustls behave.
  consumers:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: tests/consumers/run

  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2

  # The lowest versions that Cargo.toml admits must compile too. Only those of our own
  # dependencies: how honest theirs are is not for us to fix.
  minimal-versions:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: bash tests/run --install
      - run: .ci/minimal-versions

  # The tests without a server run everywhere; clocks and timers differ between systems.
  os:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: cargo test --features sim --test it --test sim

  # Every server line that we say we work with. `tests/run` takes the binary out of the image, so
  # that the tests can start, freeze and kill servers as processes of their own. The images are
  # the Debian 12 ones because their binaries need a C library no newer than the runner's.
  servers:
    strategy:
      fail-fast: false
      matrix:
        image: ["redis:7-bookworm", "redis:8-bookworm", "valkey/valkey:8-bookworm"]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      QUORUMLOCK_IMAGE: ${{ matrix.image }}
    steps:
      - uses: actions/checkout@v4
      - run: tests/run --test redis --test hosted --test failover --test conformance
      - run: cargo test --all-features --test chaos

  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run --full

  # What is about to break us: the next compiler, and dependencies newer than the lock file's.
  nightly:
    if: github.event_name != 'push' && github.event_name != 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: nightly
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install nightly --profile minimal
      - run: cargo update
      - run: tests/run
      - run: SEED=$RANDOM CHAOS_SECONDS=900 cargo test --all-features --test chaos
      # The documentation as docs.rs builds it.
      - run: cargo doc --no-deps --all-features
        env:
          RUSTDOCFLAGS: --cfg docsrs -D warnings
      # A test that fails once in twenty is a bug in it or in us.
      - run: for run in {1..20}; do echo "run $run"; tests/run --test redis --test hosted; done
