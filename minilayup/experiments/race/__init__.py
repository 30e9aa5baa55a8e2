"""`minilayup race`: a comparison of the lessons' five training methods, with and without a straggler."""
