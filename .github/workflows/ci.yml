name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ci
    runs-on: ubuntu-24.04
    # `.ci/run` installs Debian's packages. Ubuntu offers Chromium only as a snap.
    container:
      # A newer compiler has new lints, which would change the verdict on an old commit.
      image: rust:1.100-bookworm
      # An init process reaps orphans, and Chromium needs more shared memory.
      options: --init --shm-size=1g
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          # The compatibility checks build earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/conformance/go.mod
          cache-dependency-path: tests/conformance/**/go.sum
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # `.ci/run` installs the programs that Debian lacks with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # The builds of `actions/setup-python` are for Ubuntu, and the container has Debian.
      - name: install Python
        run: |
          micromamba create -q -y -p /opt/python -c conda-forge "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/python3
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # Keeps the compiled libraries.
      - uses: Swatinem/rust-cache@v2
        with:
          # `.ci/run` changes the profile.
          key: ${{ hashFiles('.ci/run') }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run
        # Below the job's limit, so that a run that hangs still keeps its logs.
        timeout-minutes: 55
      - name: keep the logs of failed tests
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: |
            target/tmp/**/*.log*
            target/conformance/*.log

  # New users have the latest compiler. Its new warnings are not errors here.
  latest-stable:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: stable
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: |
          rustup toolchain install stable --profile minimal --no-self-update
          sudo apt-get update -q
          sudo apt-get install -q -y --no-install-recommends libssl-dev openssl pkg-config qemu-user
      - run: cargo test --workspace --locked
      - name: test the replaced functions of libc
        run: cargo test --workspace --locked --test simulated kernel
      - name: run a simulated test in real time, where the kernel is not supported
        shell: bash
        run: |
          cargo test --workspace --locked --test servers stopping_leader_transfers_leadership |
            tee /dev/stderr | grep 'ok. 1 passed'
        env:
          CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER: qemu-x86_64
