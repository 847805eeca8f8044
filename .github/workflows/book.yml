name: book
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  book:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - run: docs/build
      - uses: actions/upload-artifact@v7
        with:
          name: book
          path: target/book
