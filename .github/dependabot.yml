# Keeps the pinned dependency versions up to date.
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
    ignore: [{dependency-name: idna_adapter}] # see Cargo.toml for the reason
  - package-ecosystem: pip
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
