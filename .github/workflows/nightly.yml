# Runs each step of `cargo xtask nightly` as a job. No Rust build is cached, to test a fresh one.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  build:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 150
    outputs:
      names: ${{ steps.plan.outputs.names }}
      seed: ${{ steps.plan.outputs.seed }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The seed is chosen once, because the parts of a check may start on different days.
      - name: list the steps and choose the seed
        id: plan
        run: |
          names=$(cargo xtask nightly --list --json)
          echo "names=$names" | tee -a "$GITHUB_OUTPUT"
          echo "seed=$(($(date +%s) / 86400))" | tee -a "$GITHUB_OUTPUT"
      - name: build the program as the packages do
        run: |
          rustup component add llvm-tools
          cargo xtask pgo
      - uses: actions/upload-artifact@v7
        with:
          name: kvraft
          path: target/pgo/kvraft
          retention-days: 7

  step:
    name: ${{ matrix.name }}
    needs: build
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # An init process reaps orphans, and Chromium needs more shared memory. Some steps create
      # network namespaces and mount file systems.
      options: --init --shm-size=1g --privileged
    timeout-minutes: 130
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.build.outputs.names) }}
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
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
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
      - uses: actions/download-artifact@v8
        with:
          name: kvraft
          path: target/given
      - name: run the step
        env:
          STEP: ${{ matrix.name }}
          SEED: ${{ needs.build.outputs.seed }}
        # Artifacts lose their file modes.
        run: |
          chmod +x target/given/kvraft
          .ci/run nightly "$STEP" --seed "$SEED" --binary target/given/kvraft
        # Below the job's limit, so that a run that hangs still keeps its logs.
        timeout-minutes: 120
      - name: keep the logs of a failed step
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.name }}
          overwrite: true
          path: |
            target/bad-year/*/*.log
            target/conditions/**/*.log
            target/conformance/*.log
            target/damage/**/*.log
            target/mixes/**/*.log
            target/tmp/**/*.log*
            target/vm/*.log
            tests/fuzz/artifacts
