"""Layer-wise updates and gossip for custom training loops."""
