"""Communication between workers: the simulated network, collectives and the delivery of gossip."""
