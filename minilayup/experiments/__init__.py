"""What an experiment needs: measures, theory, comparisons, sweeps, and the race of all methods."""
