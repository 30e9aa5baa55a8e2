"""Results of a training run: observers, evaluation and the `Result` class."""
