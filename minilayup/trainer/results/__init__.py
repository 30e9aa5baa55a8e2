"""Results of a training run: event trace, evaluation, the `Result` class, tables and plots."""
