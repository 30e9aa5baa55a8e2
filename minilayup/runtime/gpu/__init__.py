"""What passes and puts need on a GPU: streams, number formats, memory formats."""
