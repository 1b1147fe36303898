name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
    - cron: "17 9 * * 6"
  workflow_dispatch:

permissions:
  contents: read

# A push checks only its own commits, so the next one must not cancel it.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  checks:
    uses: ./.github/workflows/checks.yml
    with:
      # The checks of a release run every night and on request, and the soak runs on Saturdays.
      level: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 'change' || github.event.schedule == '17 9 * * 6' && 'soak' || 'release' }}
