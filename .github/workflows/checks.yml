# Runs `make check-change`, `make check-release` or `make check-soak`, divided among parallel jobs.
name: Checks

on:
  workflow_call:
    inputs:
      level:
        description: change, release or soak
        type: string
        required: true

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.level == 'change' && 90 || inputs.level == 'release' && 180 || 360 }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(inputs.level == 'change' && '[0, 1, 2, 3]' || '[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]') }}
    # Debian 12 is the tested platform. The tests make network namespaces and mounts, and start
    # containers, so they need all privileges. --init collects the processes that they orphan.
    container:
      image: debian:12
      options: --privileged --init
    steps:
      # Without git, the checkout is an archive, and the tests cannot run earlier releases.
      - run: apt-get update -qq && apt-get install -y -qq git ca-certificates bzip2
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
      # The container's /dev is a copy, in which new loop devices would not appear.
      - run: for n in $(seq 0 127); do [ -e "/dev/loop$n" ] || mknod "/dev/loop$n" b 7 "$n"; done
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: bash .ci/install
      - name: make check-${{ inputs.level }}
        env:
          LEVEL: ${{ inputs.level }}
          JOB: ${{ matrix.job }}/${{ strategy.job-total }}
          BEFORE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: |
          options="--job $JOB"
          # After a forced push, the earlier commit is gone.
          if [ "$LEVEL" = change ] && git cat-file -e "$BEFORE" 2>/dev/null; then
            options="$options --base $BEFORE"
          fi
          make "check-$LEVEL" ARGS="$options"
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.job }}-${{ github.run_attempt }}
          path: |
            .git/checks
            build/checks
            nemesis.*
          include-hidden-files: true
          if-no-files-found: ignore
