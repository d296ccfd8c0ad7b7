# `make docs` builds the site into target/site. Nothing is loaded from another host, neither when it is built nor when
# it is read: no web fonts, no external scripts, no analytics.
site_name: redlock-rs
site_description: A distributed lock for Python on several Redis or Valkey servers, which replaces redlock-py without a change in your code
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
hooks: [docs/hooks.py]

nav:
  - Quickstart: index.md
  - Migrating: migrating.md
  - Which lock is for me?: choosing.md
  - Guide:
      - Which call to use: primitives.md
      - Leases: leases.md
      - asyncio: asyncio.md
      - Fencing tokens: fencing.md
      - Recipes: recipes.md
      - Testing without Redis: testing.md
  - Command line: cli.md
  - Operations:
      - A lock is stuck: stuck.md
      - Running the servers: operating.md
      - One server with failover: failover.md
      - Sentinel and clusters: reach.md
      - Security: security.md
  - Safety:
      - Is it safe?: safety.md
      - How it works: how.md
      - Design: design.md
      - Simulation: simulation.md
  - FAQ and troubleshooting: faq.md
  - Reference:
      - API: api.md
      - Performance: performance.md
      - All measurements: measurements.md
      - Changes: changes.md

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
  - toc: {permalink: true, toc_depth: 4} # the fourth level has the methods in the API reference

plugins:
  - search
  - mkdocstrings:
      default_handler: python
      handlers:
        python:
          paths: [python]
          options:
            docstring_style: google
            extensions: [docs/hooks.py]
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            line_length: 88
            separate_signature: true
            show_bases: false
            show_docstring_attributes: false # docs/hooks.py shows them with the attributes
            show_if_no_docstring: true
            show_labels: false
            show_signature_annotations: true
            show_object_full_path: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false
            show_symbol_type_heading: false
            signature_crossrefs: false
            members_order: source
