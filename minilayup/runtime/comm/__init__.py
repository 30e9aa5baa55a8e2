"""Communication between workers: collectives, point-to-point messages and gossip between GPUs."""
