# Checks a tag, builds and signs its files, and attaches them to a draft. CONTRIBUTING.md has the steps.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  DEBIAN_FRONTEND: noninteractive
  DEBFULLNAME: ${{ vars.DEBFULLNAME }}
  DEBEMAIL: ${{ vars.DEBEMAIL }}

jobs:
  checks:
    uses: ./.github/workflows/checks.yml
    with:
      level: release

  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      matrix:
        image: ["debian:12", "debian:13", "ubuntu:24.04"]
    container: ${{ matrix.image }}
    steps:
      - run: apt-get update -qq && apt-get install -y -qq git ca-certificates make gcc libc6-dev python3-venv
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: make deb
      - run: apt-get install -y -qq ./dist/muster_*.deb && muster config check /etc/muster/muster.toml
      - uses: actions/upload-artifact@v4
        with:
          name: package-${{ strategy.job-index }}
          path: dist/*.deb
          if-no-files-found: error

  sign:
    needs: [checks, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    # The oldest distribution, so that the wheel runs on all of them.
    container: debian:12
    steps:
      - run: apt-get update -qq && apt-get install -y -qq git ca-certificates make gcc libc6-dev python3-venv gpg gpg-agent
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: make install
      - uses: actions/download-artifact@v4
        with:
          pattern: package-*
          merge-multiple: true
          path: dist
      - name: Import the key
        env:
          SECRET_KEY: ${{ secrets.RELEASE_SECRET_KEY }}
        run: printenv SECRET_KEY | gpg --batch --import
      - env:
          FINGERPRINT: ${{ vars.RELEASE_FINGERPRINT }}
        run: make release KEY="$FINGERPRINT" PACKAGES="dist/*.deb"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist/release
          if-no-files-found: error

  draft:
    needs: sign
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: tar --create --remove-files --file apt.tar apt
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
