"""The operations of a training method: `Run` and `View`, on top of clocks, GPU streams and communication."""
