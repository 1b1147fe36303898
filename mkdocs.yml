# The manual's site: `make docs` builds it, and `.venv/docs/bin/mkdocs serve` shows changes at once.
site_name: muster
site_description: High availability for 3 to 30 Linux hosts, without Kubernetes or a central server

# Besides a style sheet, symbolic links that mirror the repository, so the same links work here and on GitHub.
docs_dir: packaging/site
site_dir: build/site
use_directory_urls: false  # the pages also open from the disk; search needs a web server
exclude_docs: __pycache__/
not_in_nav: /docs/adr/0*.md

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # load nothing from other servers
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

extra_css: [wide.css]

plugins:
  - search:
      separator: '[\s\-_.,:()/`]+'

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true, toc_depth: 3 }

nav:
  - Home: README.md
  - Start:
      - Contents: docs/README.md
      - Quickstart: docs/quickstart.md
      - Concepts: docs/concepts.md
      - First cluster: docs/operating/first-cluster.md
  - Run programs:
      - Services: docs/programs.md
      - Deployments: docs/deployments.md
      - Placement: docs/placement.md
      - GPUs: docs/gpus.md
      - Jobs: docs/jobs.md
      - Containers: docs/containers.md
      - Groups: docs/groups.md
      - Compose files: docs/compose.md
      - A web stack: docs/stack.md
      - Volumes: docs/data.md
      - DNS names: docs/names.md
      - Resolvers and proxies: docs/operating/resolvers.md
      - PostgreSQL: docs/postgresql.md
  - Write Python:
      - Write an agent: docs/agents.md
      - State: docs/agents/state.md
      - Keys and instances: docs/agents/keys.md
      - Streams: docs/agents/streams.md
      - Turns: docs/agents/turns.md
      - Workflows: docs/agents/workflows.md
      - Deployment: docs/agents/deployment.md
      - Failures: docs/agents/failures.md
      - Testing agents: docs/agents/testing.md
      - Serve a model: docs/models.md
      - Python dependencies: docs/dependencies.md
      - Arguments and answers: docs/values.md
      - Queues: docs/queues.md
      - Batches: docs/batches.md
      - Client library: docs/library.md
      - Locks and elections: docs/locks.md
      - Shared data: docs/shared.md
      - Signals: docs/signals.md
      - Votes: docs/votes.md
      - Variables: docs/variables.md
      - Examples: examples/README.md
      - Web shop: examples/webshop/README.md
      - Chat: examples/chat/README.md
  - Operate:
      - Install: docs/operating/install.md
      - Ansible: docs/operating/ansible.md
      - WireGuard: docs/operating/wireguard.md
      - Roles and tokens: docs/access.md
      - Remote access: docs/remote.md
      - The API service: docs/operating/api.md
      - The worker: docs/operating/worker.md
      - Hosts: docs/operating/members.md
      - Discovery: docs/operating/discovery.md
      - Upgrade: docs/operating/upgrade.md
      - Monitoring: docs/operating/monitoring.md
      - Alerts: docs/operating/alerts.md
      - Host health: docs/operating/health.md
      - Backup: docs/operating/backup.md
      - Network partitions: docs/operating/splits.md
      - Recovery: docs/recovery.md
      - Fencing: docs/operating/fencing.md
      - Cluster secret: docs/operating/keys.md
      - systemd: docs/operating/systemd.md
  - Reference:
      - Commands: docs/reference/commands.md
      - Settings: docs/reference/settings.md
      - Python API: docs/reference/python.md
      - HTTP API: docs/http-api.md
      - Built-in signals: docs/reference/signals.md
      - Limits and times: docs/limits.md
      - Problems and alert rules: docs/operating/alarms.md
      - Checks of muster doctor: docs/operating/doctor.md
      - Events: docs/operating/events.md
      - Metrics: docs/metrics.md
      - Exit codes: docs/exit-codes.md
  - Why trust it:
      - Guarantees: docs/guarantees.md
      - Consistency of the store: docs/consistency.md
      - How it is tested: docs/testing.md
      - Simulation: docs/simulation.md
      - Benchmarks: docs/benchmarks.md
      - Comparison: docs/compared.md
      - Security: SECURITY.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Decisions: docs/adr/README.md
      - Add a component: docs/components.md
      - Scenario files: docs/scenarios.md
      - Experiments: docs/experiments.md
      - Contributing: CONTRIBUTING.md
      - Style: STYLE.md
      - Changelog: CHANGELOG.md
