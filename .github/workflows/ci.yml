# Tests every push and pull request. For a tag such as v0.2.0, it also builds the tarball, the Debian
# package and the image, and attaches them to a draft release. The long tests run once a week, and
# on request. All of this is done for x86-64 and for arm64.
name: CI

on:
  push:
    branches: [main]
    tags: ["v[0-9]*"]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 360
    env:
      IS_LONG: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    container:
      # The tests compare with Debian 12's Redis. The version of Rust fixes the set of lints.
      image: rust:1.100-bookworm
      # They also use io_uring, network namespaces and mounts.
      options: --privileged --init --ulimit memlock=-1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The long tests build the previous release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: env.IS_LONG == 'false'
        timeout-minutes: 120
        run: .ci/run
      - if: env.IS_LONG == 'true'
        env:
          EAGLE_LONG: 10
        run: deploy/test.sh --long

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check advisories licenses

  packages:
    if: github.ref_type == 'tag'
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    # The binary needs the glibc of the system that builds it, so this is not the runner's newer one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/package.sh --version "${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ runner.arch }}
          path: |
            target/*.deb
            target/*.tar.gz
          if-no-files-found: error

  image:
    if: github.ref_type == 'tag'
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build with the classic builder
        env:
          DOCKER_BUILDKIT: 0
        run: |
          version=${GITHUB_REF_NAME#v}
          docker build --file deploy/docker/Dockerfile --build-arg "VERSION=$version" \
            --tag eagledb --tag "eagledb:$version" .
          docker save eagledb | gzip >"eagledb-$version-image-$(uname -m).tar.gz"
      - name: Write and restart under Docker's default profile
        timeout-minutes: 5
        run: |
          wait_until_healthy() {
            until [ "$(docker inspect --format '{{.State.Health.Status}}' eagledb)" = healthy ]; do
              sleep 1
            done
          }
          cli() { docker exec --env REDISCLI_AUTH=secret eagledb redis-cli "$@"; }
          docker run --detach --name eagledb --env REDIS_PASSWORD=secret eagledb redis-server
          wait_until_healthy
          [[ $(docker exec eagledb valkey-cli PING 2>&1) == NOAUTH* ]]
          [ "$(cli SET greeting hello)" = OK ]
          docker restart eagledb
          wait_until_healthy
          [ "$(cli GET greeting)" = hello ]
          docker exec eagledb grep --quiet PUC-Rio /usr/share/doc/eagledb/THIRD-PARTY-NOTICES
      - if: failure()
        run: docker logs eagledb
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ runner.arch }}
          path: eagledb-*-image-*.tar.gz
          if-no-files-found: error

  release:
    needs: [test, dependencies, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum eagledb* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes eagledb* SHA256SUMS
