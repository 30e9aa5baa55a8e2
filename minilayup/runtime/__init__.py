"""What a method calls while it trains: `Run` and `View`, on top of clocks, GPU streams and communication."""
