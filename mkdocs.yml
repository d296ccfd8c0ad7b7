# `make docs` builds the site into target/site. Nothing is loaded from another host, neither when it is built nor when
# it is read: no web fonts, no external scripts, no analytics.
site_name: redlock-rs
site_description: A distributed lock for Python on Redis or Valkey, which renews itself and tells you if it is lost
site_dir: target/site
docs_dir: docs
exclude_docs: |
  *.py
strict: true
use_directory_urls: false # so that the files can be opened without a server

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
  - Start:
      - Overview and installation: index.md
      - Your first lock: tutorial.md
  - How-to guides:
      - Choose a kind of lock: primitives.md
      - Handle timeouts and lost locks: leases.md
      - Use asyncio: asyncio.md
      - Refuse late writes: fencing.md
      - Migrate from redis-py's Lock: from-redis-py.md
      - Migrate from redlock-py: migrating.md
      - Recipes:
          - A Celery task, once for each order: celery.md
          - A FastAPI endpoint: fastapi.md
          - A scheduled job on three hosts: scheduling.md
          - Leader election: leader.md
          - Unit tests without Redis: testing.md
      - Operations:
          - Run in production: operating.md
          - Survive a failover: failover.md
          - Monitor your locks: monitoring.md
          - A lock is stuck: stuck.md
          - Solve common problems: faq.md
  - Reference:
      - Python:
          - Managers: reference/manager.md
          - Options of a lock: reference/options.md
          - Mutexes: reference/mutex.md
          - Semaphores: reference/semaphore.md
          - Read-write locks: reference/rwlock.md
          - Leases: reference/lease.md
          - Exceptions: reference/errors.md
          - Status of a lock: reference/status.md
          - Statistics and hooks: reference/monitoring.md
          - Servers in memory: reference/testing.md
          - redlock-py's calls: reference/redlock-py.md
          - Types: reference/types.md
      - The command: cli.md
      - Server addresses: reach.md
      - Rights and secrets: security.md
      - Platforms: platforms.md
      - Changelog: changes.md
  - Explanation:
      - How it works: how.md
      - What is promised: safety.md
      - When to use something else: choosing.md
      - Performance: performance.md
  - Internals:
      - The code:
          - Design: design.md
          - Timeouts, connections and threads: internals/runtime.md
          - Commands that are sent: internals/commands.md
          - The protocol of fencing tokens: internals/fencing-protocol.md
      - The evidence:
          - Simulation: internals/simulation.md
          - Failovers in detail: internals/failover-details.md
          - The debate about Redlock: internals/kleppmann.md
          - Beside other stores: internals/stores.md

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.snippets: {base_path: ["."], check_paths: true}
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}
  - toc: {permalink: true, toc_depth: 3} # the third level has the methods in the reference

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
            show_docstring_attributes: false # docs/scripts/hooks.py shows them with the attributes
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
