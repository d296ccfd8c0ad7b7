# `make docs` builds the site in target/site. Neither building nor viewing the site loads anything from another host:
# no web fonts, external scripts or analytics.
site_name: redlock-rs
site_description: Distributed locks for Python on Redis or Valkey. A drop-in replacement for redlock-py, written in Rust.
site_dir: target/site
docs_dir: docs
exclude_docs: |
  *.py
strict: true
use_directory_urls: false # lets the pages be opened without a web server

validation:
  nav:
    omitted_files: warn
    not_found: warn
  links:
    not_found: warn
    anchors: warn
    unrecognized_links: warn

theme:
  name: material
  font: false
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      toggle: {icon: material/weather-sunny, name: Light}
  icon:
    logo: material/lock
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.integrate # leaves more width for tables and code

extra:
  generator: false

extra_css: [site.css]
hooks: [docs/scripts/hooks.py]

nav:
  - Getting started:
      - Installation and tutorial: index.md
      - Migrating from redlock-py: migrating.md
      - Migrating from redis-py's Lock: from-redis-py.md
  - Guides:
      - Mutexes, semaphores and read-write locks: primitives.md
      - Timeouts and lost locks: timeouts.md
      - asyncio: asyncio.md
      - Fencing tokens: fencing.md
  - Recipes:
      - Deduplicating Celery tasks: celery.md
      - Locking in FastAPI: fastapi.md
      - Running a cron job on one host: scheduling.md
      - Leader election: leader.md
      - Testing without Redis: testing.md
  - Operations:
      - Production checklist: production.md
      - Failover and restarts: failover.md
      - Logging, metrics and tracing: monitoring.md
      - Runbook: runbook.md
      - Troubleshooting: troubleshooting.md
  - Reference:
      - API:
          - Redlock and AsyncRedlock: reference/manager.md
          - Lock options: reference/options.md
          - Mutex: reference/mutex.md
          - Semaphore: reference/semaphore.md
          - RWLock: reference/rwlock.md
          - Lease: reference/lease.md
          - Exceptions: reference/errors.md
          - Lock status: reference/status.md
          - Stats and hooks: reference/monitoring.md
          - In-memory servers: reference/testing.md
          - redlock-py API: reference/redlock-py.md
          - Type aliases: reference/types.md
      - CLI: cli.md
      - Limits: reference/limits.md
      - "Connecting: URLs, TLS, Sentinel and Cluster": connecting.md
      - Security and ACL permissions: security.md
      - Supported platforms: platforms.md
      - Changelog: changelog.md
  - Concepts:
      - How it works: how-it-works.md
      - Guarantees and fault model: guarantees.md
      - Alternatives: alternatives.md
      - Benchmarks: performance.md
  - Internals:
      - Architecture: design.md
      - Timeouts, connections and threads: internals/runtime.md
      - Redis commands used: internals/commands.md
      - Fencing protocol: internals/fencing-protocol.md
      - Deterministic simulation testing: internals/simulation.md
      - Failover tests: internals/failover-details.md
      - Is Redlock safe?: internals/kleppmann.md

markdown_extensions:
  - attr_list
  - md_in_html
  - tables
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.quotes: {callouts: true} # renders `> [!WARNING]`, which also reads well on GitHub and as plain text
  - pymdownx.snippets: {base_path: ["."], check_paths: true}
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}
  - toc: {permalink: true, toc_depth: 3} # level 3 lists the methods in the API reference

plugins:
  - search
  - mkdocstrings:
      default_handler: python
      handlers:
        python:
          paths: [python]
          options:
            docstring_style: google
            docstring_options: {returns_multiple_items: false}
            extensions: [docs/scripts/hooks.py]
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 2
            inherited_members: true
            line_length: 88
            separate_signature: true
            show_bases: false
            show_docstring_attributes: false # docs/scripts/hooks.py moves these descriptions to the attributes
            show_if_no_docstring: true
            show_labels: false
            show_signature_annotations: true
            show_object_full_path: false
            show_overloads: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false
            show_symbol_type_heading: false
            signature_crossrefs: false
            members_order: source
