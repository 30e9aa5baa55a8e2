"""Layer-wise updates and gossip in a training loop of one's own."""
