# Updates the pinned versions.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
  - package-ecosystem: cargo
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    ignore: [{dependency-name: idna_adapter}] # Cargo.toml says why
  - package-ecosystem: pip
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
