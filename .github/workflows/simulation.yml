name: Simulation

on:
  schedule:
    - cron: "47 2 * * *"
  workflow_dispatch:
    inputs:
      seeds:
        description: FIRST..END; by default, 20,000 seeds that change daily
        required: false

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 60
    outputs:
      seeds: ${{ steps.seeds.outputs.seeds }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Chosen once, so that shards that start on different days belong to the same sweep.
      - name: choose the seeds
        id: seeds
        env:
          SEEDS: ${{ inputs.seeds }}
        run: |
          day=$(($(date +%s) / 86400))
          first=$((day * 20000))
          echo "seeds=${SEEDS:-$first..$((first + 20000))}" | tee -a "$GITHUB_OUTPUT"
      - run: cargo build --locked --profile quick --package kvraft
      - uses: actions/upload-artifact@v7
        with:
          name: kvraft
          path: target/quick/kvraft
          retention-days: 7

  shard:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: kvraft
      - name: simulate
        env:
          SEEDS: ${{ needs.build.outputs.seeds }}
          INDEX: ${{ matrix.shard }}
          COUNT: ${{ strategy.job-total }}
        # Artifacts lose their file modes.
        run: |
          chmod +x kvraft
          ./kvraft sim --seeds "$SEEDS" --shard "$INDEX/$COUNT" --stats --json > "shard-$INDEX.json"
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: shard-${{ matrix.shard }}
          path: shard-*.json
          # Running a shard again replaces its summary.
          overwrite: true

  merge:
    needs: [build, shard]
    # Also runs after a shard has failed, to list the failing seeds and any missing shard.
    if: ${{ !cancelled() && needs.build.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - name: merge the summaries
        run: |
          chmod +x kvraft
          ./kvraft sim --merge shard-*.json
