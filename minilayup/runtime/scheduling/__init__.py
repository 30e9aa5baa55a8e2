"""Threads and time: clocks, queues, the budget that ends a run, stragglers and the event trace."""
