name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # Debian 12 is the tested platform. The tests make network namespaces and mounts, and start
    # containers, so they need all privileges. --init collects the processes that they orphan.
    container:
      image: debian:12
      options: --privileged --init
    steps:
      # Without git, the checkout is an archive, and the tests cannot run earlier releases.
      - run: apt-get update -qq && apt-get install -y -qq git ca-certificates
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      # With cgroup v2, a group that has processes cannot pass controllers on to Podman's groups.
      - name: Empty the container's root cgroup
        run: |
          cd /sys/fs/cgroup
          mkdir init
          # shellcheck disable=SC2013
          for pid in $(cat cgroup.procs); do [ ! -d "/proc/$pid" ] || echo "$pid" >init/cgroup.procs; done
          # shellcheck disable=SC2013
          for name in $(cat cgroup.controllers); do echo "+$name" >cgroup.subtree_control; done
      - run: bash .ci/run
      - name: Acceptance tests, every night
        if: github.event_name == 'schedule'
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get install -y -qq postgresql redis-server stress-ng debootstrap systemd-container e2fsprogs openssl
          make acceptance
