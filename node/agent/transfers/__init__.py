"""Sets up and limits the agent's transfers, and starts speculative uploads. `node.peers` moves the bytes."""
