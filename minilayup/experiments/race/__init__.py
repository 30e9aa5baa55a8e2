"""`minilayup race`: a comparison of the taught methods, with and without a straggler."""
