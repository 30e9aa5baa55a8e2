"""Communication between ranks over sockets: rendezvous, messaging, failure detection and gossip."""
