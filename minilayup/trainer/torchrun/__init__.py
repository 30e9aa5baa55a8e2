"""The torchrun engine, which trains one worker per rank and gathers the result.

``import minilayup`` loads only `engine`. The other modules, and ZeroMQ with them, are loaded on first use.
"""
