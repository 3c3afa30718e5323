version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
    # Cargo.toml explains why these are pinned.
    ignore:
      - dependency-name: bincode
      - dependency-name: chitchat
      - dependency-name: idna_adapter
      - dependency-name: openraft
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
