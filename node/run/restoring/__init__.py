"""Step 3 of `spore run`: restores the run's directories and inputs, and begins their watches. Start with `resume`."""
