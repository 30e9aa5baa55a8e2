"""Multi-node training: rendezvous, messaging between ranks, failure detection and gathering of the result.

``import minilayup`` loads only `engine`. The other modules, and ZeroMQ with them, are loaded on first use.
"""
