# The manual's site: `make docs` builds it, and `.venv/docs/bin/mkdocs serve` shows changes at once.
site_name: muster
site_description: High availability for 3 to 30 Linux hosts, without Kubernetes or a central server

# Besides a style sheet, symbolic links that mirror the repository, so the same links work here and on GitHub.
docs_dir: packaging/site
site_dir: build/site
use_directory_urls: false  # the pages also open from the disk; search needs a web server
exclude_docs: __pycache__/
not_in_nav: /docs/internals/decisions/0*.md  # they have their own index
hooks: [packaging/site_hook.py]  # redirects at the paths that earlier releases name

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
      - Quickstart: docs/start/quickstart.md
      - Concepts: docs/start/concepts.md
      - First cluster: docs/start/first-cluster.md
      - Two sites: docs/start/two-sites.md
      - Production checklist: docs/start/production-checklist.md
  - Run programs:
      - Compose projects ★: docs/programs/compose-projects.md
      - PostgreSQL ★: docs/programs/postgresql.md
      - Deployments ★: docs/programs/deployments.md
      - Services: docs/programs/services.md
      - Placement: docs/programs/placement.md
      - GPUs: docs/programs/gpus.md
      - Jobs: docs/programs/jobs.md
      - Containers: docs/programs/containers.md
      - Artifacts: docs/programs/artifacts.md
      - Groups: docs/programs/groups.md
      - Exec: docs/programs/exec.md
      - Compose files: docs/programs/compose-files.md
      - Replicas: docs/programs/replicas.md
      - Routes: docs/programs/routes.md
      - Volumes: docs/programs/volumes.md
      - Large volumes: docs/programs/large-volumes.md
      - Snapshots: docs/programs/snapshots.md
      - Change a volume's engine: docs/programs/conversion.md
      - DNS names: docs/programs/dns-names.md
      - Resolvers and proxies: docs/programs/resolvers-and-proxies.md
  - Write Python:
      - Write an agent: docs/python/write-an-agent.md
      - Agent state: docs/python/agent-state.md
      - Keyed agents: docs/python/keyed-agents.md
      - Manage agent data: docs/python/manage-agent-data.md
      - Streams: docs/python/streams.md
      - Turns: docs/python/turns.md
      - Language models: docs/python/language-models.md
      - Workflows: docs/python/workflows.md
      - Deploy agents: docs/python/deploy-agents.md
      - Agent failures: docs/python/agent-failures.md
      - Traces: docs/python/traces.md
      - Test agents: docs/python/test-agents.md
      - Debug agents: docs/python/debug-agents.md
      - Serve a model: docs/python/serve-a-model.md
      - Dependencies: docs/python/dependencies.md
      - Arguments and results: docs/python/arguments-and-results.md
      - Queues: docs/python/queues.md
      - Process pools: docs/python/process-pools.md
      - Client library: docs/python/client-library.md
      - Locks and elections: docs/python/locks-and-elections.md
      - Shared data: docs/python/shared-data.md
      - Signals: docs/python/signals.md
      - Votes: docs/python/votes.md
      - Variables: docs/python/variables.md
      - Examples: examples/README.md
      - Web stack: examples/web-stack/README.md
      - Web shop: examples/webshop/README.md
      - Chat: examples/chat/README.md
      - DSPy: examples/tuning/README.md
      - Dask: examples/dask-cluster/README.md
  - Operate:
      - Install: docs/operating/install.md
      - Hosts: docs/operating/hosts.md
      - Manual setup: docs/operating/manual-setup.md
      - Ansible: docs/operating/ansible.md
      - Firewalls: docs/operating/firewalls.md
      - Three rented servers: docs/operating/rented-servers.md
      - WireGuard: docs/operating/wireguard.md
      - Roles and tokens: docs/operating/roles-and-tokens.md
      - Remote access: docs/operating/remote-access.md
      - API service: docs/operating/api-service.md
      - Worker: docs/operating/worker.md
      - Manual maintenance: docs/operating/manual-maintenance.md
      - Blob storage: docs/operating/blob-storage.md
      - Discovery: docs/operating/discovery.md
      - Upgrade: docs/operating/upgrade.md
      - Monitoring: docs/operating/monitoring.md
      - Requests and logs ★: docs/operating/requests.md
      - Alerts: docs/operating/alerts.md
      - Host health: docs/operating/host-health.md
      - Backup ★: docs/operating/backup.md
      - Network partitions: docs/operating/network-partitions.md
      - Recovery: docs/operating/recovery.md
      - Clones: docs/operating/clones.md
      - Outages: docs/operating/outages.md
      - Fast failover: docs/operating/fast-failover.md
      - Fencing: docs/operating/fencing.md
      - Cluster secret: docs/operating/cluster-secret.md
      - systemd: docs/operating/systemd.md
  - Reference:
      - Commands: docs/reference/commands.md
      - Settings: docs/reference/settings.md
      - Hosts file: docs/reference/hosts-file.md
      - Python API: docs/reference/python-api.md
      - HTTP API: docs/reference/http-api.md
      - Built-in signals: docs/reference/signals.md
      - Limits: docs/reference/limits.md
      - Problems: docs/reference/problems.md
      - Reason codes: docs/reference/reasons.md
      - Doctor checks: docs/reference/doctor-checks.md
      - Events: docs/reference/events.md
      - Metrics: docs/reference/metrics.md
      - Exit codes: docs/reference/exit-codes.md
      - Environment variables: docs/reference/environment-variables.md
      - Cron equivalents: docs/reference/cron-equivalents.md
      - Compatibility: docs/reference/compatibility.md
      - Glossary: docs/reference/glossary.md
      - Programs:
          - Program details: docs/reference/program-details.md
          - Container details: docs/reference/container-details.md
          - Route details: docs/reference/route-details.md
          - Volume details: docs/reference/volume-details.md
          - Group details: docs/reference/group-details.md
          - Exec details: docs/reference/exec-details.md
          - btrfs details: docs/reference/btrfs-details.md
          - Blob details: docs/reference/blob-details.md
          - PostgreSQL details: docs/reference/postgresql-details.md
      - Python:
          - Agent details: docs/reference/agent-details.md
          - Argument types: docs/reference/argument-types.md
          - Dependency details: docs/reference/dependency-details.md
          - Queue details: docs/reference/queue-details.md
          - Pool details: docs/reference/pool-details.md
          - Client details: docs/reference/client-details.md
      - Operations:
          - Cluster details: docs/reference/cluster-details.md
          - Access details: docs/reference/access-details.md
          - Alert details: docs/reference/alert-details.md
          - Monitoring details: docs/reference/monitoring-details.md
          - Diagnostics: docs/reference/diagnostics.md
          - Backup details: docs/reference/backup-details.md
          - systemd units: docs/reference/systemd-units.md
  - Why trust it:
      - Guarantees: docs/trust/guarantees.md
      - Consistency: docs/trust/consistency.md
      - Testing: docs/trust/testing.md
      - Simulation: docs/trust/simulation.md
      - Benchmarks: docs/trust/benchmarks.md
      - Comparison: docs/trust/comparison.md
      - Security: SECURITY.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Decisions: docs/internals/decisions/README.md
      - Add a component: docs/internals/add-a-component.md
      - Test on real hosts: docs/internals/test-on-real-hosts.md
      - Scenario files: docs/internals/scenario-files.md
      - Experiments: docs/internals/experiments.md
      - Run the benchmarks: docs/internals/run-the-benchmarks.md
      - Contributing: CONTRIBUTING.md
      - Style: STYLE.md
      - Changelog: CHANGELOG.md
