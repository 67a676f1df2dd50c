"""A store with three replicas and its own elections. See docs/external/replicas.md."""
