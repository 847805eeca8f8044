name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v7
      # The gate installs what these searches need. CONTRIBUTING.md has the needs of the others.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run
      - run: >-
          sudo --preserve-env env "PATH=$PATH" .ci/long 3h
          s3 versions jobs restarts decoders crowd ageing cache-groups teams snapshots write-back simulation chaos
